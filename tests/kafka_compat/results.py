"""Scenario results, Kafka's recorded results, and their comparison."""

from __future__ import annotations

import tomllib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

HERE = Path(__file__).parent
Results = dict[str, str]
"""The result of each step."""


class Difference(NamedTuple):
    """`area` is an item of docs/reference/kafka.md or of its details, and `result` is what FlyQ must return."""

    area: str
    result: str


def report(step: str, result: object) -> None:
    print(f"{step} => {result}", flush=True)


@contextmanager
def attempt(step: str, describe: Callable[[Any], str] = lambda error: type(error).__name__) -> Iterator[None]:
    """Report whether a block succeeds, or how it fails."""
    try:
        yield
    except Exception as error:
        report(step, describe(error))
    else:
        report(step, "ok")


def parse_results(output: str) -> Results:
    results = {}
    for line in output.splitlines():
        step, separator, result = line.partition(" =>")
        if not separator or step in results:
            raise ValueError(f"malformed or repeated step: {line}")
        results[step] = result.strip()
    return results


def load_recording(scenario: str) -> Results:
    return parse_results((HERE / "recorded" / f"{scenario}.txt").read_text())


def save_recording(scenario: str, results: Results) -> None:
    lines = (f"{step} => {result}".rstrip() + "\n" for step, result in results.items())
    (HERE / "recorded" / f"{scenario}.txt").write_text("".join(lines))


def load_differences(scenario: str) -> dict[str, Difference]:
    areas = tomllib.loads((HERE / "differences.toml").read_text()).get(scenario, {})
    return {step: Difference(area, result) for area, steps in areas.items() for step, result in steps.items()}


def compare(kafka: Results, flyq: Results, known: dict[str, Difference]) -> tuple[list[str], list[str]]:
    """Describe the documented differences and the failures. A listed difference that is gone is a failure."""
    documented, failures = [], []
    for step in kafka | flyq | known:
        expected, actual, difference = kafka.get(step), flyq.get(step), known.get(step)
        details = f"{step}\n    Kafka: {expected}\n    FlyQ:  {actual}"
        if expected == actual:
            if difference:
                failures.append(f"  NO LONGER DIFFERENT: {details}")
        elif difference and difference.result == actual:
            documented.append(f"  documented ({difference.area}): {details}")
        else:
            failures.append(f"  UNEXPECTED: {details}")
    return documented, failures
