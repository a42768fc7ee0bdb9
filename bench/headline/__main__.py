"""`python -m bench.headline`: measure, save the results and update docs/benchmarks."""

from __future__ import annotations

import argparse
import asyncio
import math
import os
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Coroutine, Sequence
from contextlib import aclosing, suppress
from pathlib import Path
from typing import Any

import msgspec

from bench.headline.meter import Sample
from bench.headline.plan import KAFKA_CLIENTS, Row, make_targets, schedule, select
from bench.headline.report import Results, Session, details, target_tables, write_pages
from bench.headline.runner import Runner
from bench.machine import describe_machine, describe_versions
from bench.options import Options
from bench.source_tree import ROOT
from bench.systems import SYSTEMS
from bench.systems.programs import Unavailable
from bench.table import format_number
from flyq.cli.common.runtime import loop_factory
from flyq.host import accelerator

RESULTS_FILE = ROOT / "bench" / "results" / "headline.json"
_SHUTDOWN_SECONDS = 15
_WEIGHTS = {1: 1.0, 3: 1.5}
"""The relative time that a row needs, by cluster size."""


Measure = Callable[[Sequence[Row], Options, float, Callable[[Row, Sample | str], None]], Coroutine[Any, Any, None]]


def positive(number_type: Callable[[str], float]) -> Callable[[str], float]:
    def number(text: str) -> float:
        value = number_type(text)
        if not 0 < value < 1e12:
            raise argparse.ArgumentTypeError(f"must be greater than 0, not {text}")
        return value

    return number


def command_line(argv: Sequence[str], module: str = "bench.headline") -> str:
    """Return the command to publish with the results, without local paths."""
    words, kept = iter(argv), []
    for word in words:
        if word in ("--output", "--directory"):
            next(words, None)
        elif not word.startswith(("--output=", "--directory=")):
            kept.append(word)
    return " ".join([f"python -m {module}", *kept])


def arguments() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m bench.headline",
        description="Compare FlyQ with Kafka on keyed records with headers. A missed target does not fail the run.",
    )
    add = parser.add_argument
    add("patterns", nargs="*", metavar="PATTERN", help="rerun and merge rows whose names contain this glob ($: at end)")
    add("--list", action="store_true", help="print the names of the selected rows")
    add("--no-references", action="store_true", help="omit the rows that the selected ones are compared with")
    add("--full", action="store_true", help="measure the full matrix")
    add("--smoke", action="store_true", help="run each row briefly, without warm-up; saves only with --output")
    add("--runs", type=positive(int), default=3, help="runs per row, as time allows  [3]")
    add("--seconds", type=positive(float), help="duration of a run  [5]")
    add("--minutes", type=positive(float), help="time limit  [15; none with --full]")
    add("--directory", type=Path, help="data directory, on the disk to measure  [temporary]")
    add("--output", type=Path, help="results file; leaves the docs unchanged  [bench/results/headline.json]")
    add("--report", action="store_true", help="only regenerate the tables from the saved results")
    return parser


async def measure(
    rows: Sequence[Row], options: Options, deadline: float, report: Callable[[Row, Sample | str], None]
) -> None:
    """Run one cluster size after the other, skipping repetitions that exceed its share of the time."""
    for nodes in sorted({row.setup.nodes for row in rows}):
        cluster_rows = [row for row in rows if row.setup.nodes == nodes]
        remaining_weight = sum(_WEIGHTS[row.setup.nodes] for row in rows if row.setup.nodes >= nodes)
        share = len(cluster_rows) * _WEIGHTS[nodes] / remaining_weight
        end = time.monotonic() + (deadline - time.monotonic()) * share
        kafka_listener = any(
            row.system != "kafka" and (row.client in KAFKA_CLIENTS or row.action == "cross") for row in cluster_rows
        )
        durations: dict[Row, float] = {}
        async with aclosing(Runner(options._replace(nodes=nodes, kafka_listener=kafka_listener), report)) as runner:
            for group in schedule(cluster_rows, options.runs):
                begin, setup_before = time.monotonic(), runner.setup_seconds
                sources = [row.source for row in group]
                expected_seconds = sum(durations[row] for row in {*group, *sources} & durations.keys())
                if group[0] in durations and begin + expected_seconds > end:
                    continue
                try:
                    async with asyncio.timeout(None if deadline == math.inf else deadline - begin):
                        await runner.run(group)
                except TimeoutError:
                    print("bench: the time limit was reached; see --minutes", file=sys.stderr)
                    return
                elapsed = time.monotonic() - begin - (runner.setup_seconds - setup_before)
                durations |= dict.fromkeys(group, elapsed / len(group))


def run(
    args: argparse.Namespace,
    command: str,
    rows: Sequence[Row],
    results: Results,
    output: Path | None,
    measure: Measure = measure,
) -> None:
    """Measure `rows` as a new session of `results`, saving after each run."""
    versions = describe_versions() | {"accelerator": "on" if accelerator.ENABLED else "off"}
    for system in sorted({row.system for row in rows} & SYSTEMS.keys()):
        with suppress(Unavailable):  # its rows fail with the reason
            versions |= SYSTEMS[system].install()
    begin = time.monotonic()
    deadline = begin + 60 * (args.minutes or (math.inf if args.full else 15)) - _SHUTDOWN_SECONDS

    def report(row: Row, outcome: Sample | str) -> None:
        results.add(row, outcome)
        minutes = results.sessions[-1].minutes = round((time.monotonic() - begin) / 60, 2)
        if output:
            results.save(output)
        if isinstance(outcome, str):
            text = f"FAILED: {outcome}"
        else:
            text = "  ".join(f"{metric} {format_number(value)}" for metric, value in outcome.items())
        print(f"{minutes:5.2f} min  {row}  {text}", file=sys.stderr, flush=True)

    with tempfile.TemporaryDirectory(prefix="flyq-bench-", dir=args.directory) as directory:
        # An installed FlyQ starts from cached bytecode, so the brokers do too.
        os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
        os.environ.setdefault("PYTHONPYCACHEPREFIX", f"{directory}/bytecode")
        options = Options(Path(directory), runs=args.runs, seconds=args.seconds or 5)
        if args.smoke:
            options = options._replace(runs=1, seconds=args.seconds or 0.1, smoke=True)
        results.sessions.append(Session(command, describe_machine(options.directory), versions))
        with asyncio.Runner(loop_factory=loop_factory()) as runner:
            runner.run(measure(rows, options, deadline, report))


def main(argv: Sequence[str]) -> int:
    """Return the exit status: 1 if a row failed or was not reached, 2 for invalid arguments or results."""
    args = arguments().parse_intermixed_args(argv)
    output = args.output or (None if args.smoke else RESULTS_FILE)
    targets, results = make_targets(args.full), Results()
    try:
        rows = select(targets, args.patterns, not args.no_references)
        if output and (args.report or (args.patterns and output.exists())):
            results = msgspec.json.decode(output.read_bytes(), type=Results)
    except (ValueError, OSError, msgspec.DecodeError) as error:
        print(f"bench: {error}", file=sys.stderr)
        return 2
    if args.list:
        print(*rows, sep="\n")
        return 0
    if not args.report:
        run(args, command_line(argv), rows, results, output)
    if output == RESULTS_FILE:
        write_pages(results, ROOT / "docs" / "benchmarks")
    print(details(results), target_tables(results, [target for target in targets if target.row in rows]), sep="\n\n")
    completed = {name for name, row in results.rows.items() if row.session == len(results.sessions) and not row.errors}
    if not args.report and (missing := [str(row) for row in rows if str(row) not in completed]):
        print(f"bench: failed or not reached: {' '.join(missing)}", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # stop the brokers, as on Ctrl-C
    try:
        sys.exit(main(sys.argv[1:]))
    except KeyboardInterrupt:
        sys.exit(130)
