"""Compares the results of two clusters, one ten times the size of the other, with the targets."""

from __future__ import annotations

from typing import NamedTuple

from bench.aged.meter import Measurement
from bench.aged.pause_probe import SHORTEST_SECONDS
from bench.aged.run import Results
from bench.table import format_number, text_table

MAX_COST_RATIO = 15.0
MAX_PAUSE_SECONDS = 0.1
MAX_READY_SECONDS = 20.0
MAX_MEMORY_MIB = 1024.0
CHURN_MINUTES = 20.0
MIN_COST_SECONDS = 0.001


class Verdict(NamedTuple):
    target: str
    found: str
    is_met: bool | None
    """None if it was not measured."""


def _resolvable_cost(measured: Measurement) -> float:
    """The brokers' other work varies, so a cost far below it would give an arbitrary ratio."""
    return max(measured.cost, measured.other_work / 2, MIN_COST_SECONDS)


def cost_ratios(small: Results, large: Results) -> dict[str, float]:
    """Return the ratio of each step that succeeded on both clusters."""
    return {
        name: measured.cost / _resolvable_cost(small.measurements[name])
        for name, measured in large.measurements.items()
        if name in small.measurements and not measured.error and not small.measurements[name].error
    }


def _pause_seconds(measured: Measurement) -> float:
    return measured.pause.seconds if measured.pause else 0.0


def _highest(target: str, values: dict[str, float], limit: float, unit: str) -> Verdict:
    if not values:
        return Verdict(target, "", None)
    name = max(values, key=values.__getitem__)
    above = sum(value > limit for value in values.values())
    others = f", and {above - 1} more" if above > 1 else ""
    return Verdict(target, f"{format_number(values[name])} {unit} in {name}{others}", not above)


def _restart(results: Results) -> Verdict:
    target, restart = f"ready after kill -9: {MAX_READY_SECONDS:g} s", results.restart
    if restart is None:
        return Verdict(target, "", None)
    found = f"{restart.ready:.1f} s ({restart.ready_cpu:.1f} s of CPU time); in sync after {restart.settled:.0f} s"
    return Verdict(target, found, restart.ready <= MAX_READY_SECONDS)


def _level_memory(results: Results) -> Verdict:
    target = f"level memory through {CHURN_MINUTES:g} minutes of churn"
    if not results.trends:
        return Verdict(target, "", None)
    worst = max(results.trends, key=lambda trend: trend.late - (trend.limit or trend.late))
    found = f"{worst.name}: {worst.early:.0f} to {worst.late:.0f} MiB in {results.churn_minutes:g} minutes"
    return Verdict(target, found, worst.is_within_limit if results.churn_minutes >= CHURN_MINUTES else None)


def judge(small: Results, large: Results) -> list[Verdict]:
    both = small, large
    failed = sum(bool(measured.error) for results in both for measured in results.measurements.values())
    pauses = {
        f"{name} at scale {results.scale:g}": _pause_seconds(measured) * 1000
        for results in both
        for name, measured in results.measurements.items()
    }
    changes = [
        f"{count} in {phase} at scale {results.scale:g}"
        for results in both
        for phase, count in results.leader_changes.items()
        if count
    ]
    memory = f"{large.peak_memory:.0f} MiB at most; {large.memory_at_start:.0f} MiB at the start"
    return [
        Verdict("every step succeeds", f"{failed} failed", not failed),
        _highest(f"cost at ten times the size: {MAX_COST_RATIO:g} x", cost_ratios(*both), MAX_COST_RATIO, "x"),
        _highest(f"longest pause: {MAX_PAUSE_SECONDS * 1000:g} ms", pauses, MAX_PAUSE_SECONDS * 1000, "ms"),
        Verdict("no leader changes without a fault", ", ".join(changes) or "none", not changes),
        _restart(large),
        Verdict(f"memory of a broker: {MAX_MEMORY_MIB:g} MiB", memory, large.peak_memory <= MAX_MEMORY_MIB),
        _level_memory(large),
    ]


def _steps(small: Results, large: Results) -> str:
    def cost(measured: Measurement | None) -> str:
        return "" if measured is None else "failed" if measured.error else format_number(measured.cost * 1000)

    ratios = cost_ratios(small, large)
    rows = [
        (
            name,
            cost(small.measurements.get(name)),
            cost(measured),
            f"{ratios[name]:.1f}" if name in ratios else "",
            f"{measured.pause.seconds * 1000:.0f}" if measured.pause else f"<{SHORTEST_SECONDS * 1000:g}",
        )
        for name, measured in large.measurements.items()
    ]
    header = "step", f"CPU ms at {small.scale:g}", f"at {large.scale:g}", "ratio", "longest pause, ms"
    return text_table(header, rows, range(1, len(header)))


def _details(results: Results) -> list[str]:
    """Describe each failure, and each pause above the target with its profile."""
    lines = []
    for name, measured in results.measurements.items():
        if measured.error:
            lines.append(f"{name} failed at scale {results.scale:g}: {measured.error}")
        if (pause := measured.pause) and pause.seconds > MAX_PAUSE_SECONDS:
            lines.append(
                f"{name} paused for {pause.seconds * 1000:.0f} ms at scale {results.scale:g}: "
                f"{pause.in_loop_thread * 1000:.0f} ms in the loop's thread, "
                f"{pause.in_collections * 1000:.0f} ms in garbage collections"
            )
            lines += [f"  {samples:4} samples in {stack}" for stack, samples in pause.stacks]
    return lines


def format_report(small: Results, large: Results) -> str:
    outcomes = {True: "met", False: "MISSED", None: "not measured"}
    verdicts = [(verdict.target, outcomes[verdict.is_met], verdict.found) for verdict in judge(small, large)]
    parts = [
        _steps(small, large),
        "\n".join((*_details(small), *_details(large))),
        text_table(("target", "outcome", "found"), verdicts, ()),
        "" if large.is_compiled and large.scale == 1 else "The targets are set for scale 1 and COMPILED=1.",
    ]
    return "\n\n".join(filter(None, parts))
