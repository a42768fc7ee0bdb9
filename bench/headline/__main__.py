"""`python -m bench.headline`: measure, save the results and update docs/benchmarks."""

from __future__ import annotations

import argparse
import asyncio
import math
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import aclosing, suppress
from pathlib import Path

import msgspec

from bench.__main__ import command_line, keep_bytecode, positive
from bench.headline.meter import Sample
from bench.headline.plan import KAFKA_CLIENTS, Row, make_targets, schedule, select
from bench.headline.report import Results, Session, details, target_tables, write_pages
from bench.headline.stage import Stage
from bench.machine import describe_machine, describe_versions
from bench.options import Options
from bench.runner import Unavailable
from bench.sides import ROOT
from bench.systems import versions_of
from bench.table import number
from flyq.cli.common.runtime import loop_factory
from flyq.host import accelerator

SAVED = ROOT / "bench" / "results" / "headline.json"
_SHUTDOWN_SECONDS = 15
_WEIGHTS = {1: 1.0, 3: 1.5}
"""The relative time that a row needs, by cluster size."""


def arguments() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m bench.headline",
        description="Compare FlyQ with Kafka on keyed records with headers. A missed target does not fail the run.",
    )
    add = parser.add_argument
    add("patterns", nargs="*", metavar="PATTERN", help="rerun and merge rows whose names contain this glob; $ ends it")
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
        own = [row for row in rows if row.setup.nodes == nodes]
        share = len(own) * _WEIGHTS[nodes] / sum(_WEIGHTS[row.setup.nodes] for row in rows if row.setup.nodes >= nodes)
        end = time.monotonic() + (deadline - time.monotonic()) * share
        listener = any(row.system != "kafka" and (row.client in KAFKA_CLIENTS or row.action == "cross") for row in own)
        took: dict[Row, float] = {}
        async with aclosing(Stage(options._replace(nodes=nodes, kafka_listener=listener), report)) as stage:
            for group in schedule(own, options.runs):
                begin, setup = time.monotonic(), stage.setup_seconds
                sources = [row.source for row in group]
                if group[0] in took and begin + sum(took[row] for row in {*group, *sources} & took.keys()) > end:
                    continue
                try:
                    async with asyncio.timeout(None if deadline == math.inf else deadline - begin):
                        await stage.run(group)
                except TimeoutError:
                    print("bench: the time limit was reached; see --minutes", file=sys.stderr)
                    return
                took |= dict.fromkeys(group, (time.monotonic() - begin - stage.setup_seconds + setup) / len(group))


def run(given: argparse.Namespace, command: str, rows: Sequence[Row], results: Results, output: Path | None) -> None:
    """Measure `rows` as a new session of `results`, saving after each run."""
    versions = describe_versions() | {"accelerator": "on" if accelerator.ENABLED else "off"}
    for system in sorted({row.system for row in rows}):
        with suppress(Unavailable):  # its rows fail with the reason
            versions |= versions_of({system})
    begin = time.monotonic()
    deadline = begin + 60 * (given.minutes or (math.inf if given.full else 15)) - _SHUTDOWN_SECONDS

    def report(row: Row, outcome: Sample | str) -> None:
        results.add(row, outcome)
        minutes = results.sessions[-1].minutes = round((time.monotonic() - begin) / 60, 2)
        if output:
            results.save(output)
        if isinstance(outcome, str):
            text = f"FAILED: {outcome}"
        else:
            text = "  ".join(f"{metric} {number(value)}" for metric, value in outcome.items())
        print(f"{minutes:5.2f} min  {row}  {text}", file=sys.stderr, flush=True)

    with tempfile.TemporaryDirectory(prefix="flyq-bench-", dir=given.directory) as directory:
        keep_bytecode(Path(directory))
        options = Options(Path(directory), runs=given.runs, seconds=given.seconds or 5)
        if given.smoke:
            options = options._replace(runs=1, seconds=given.seconds or 0.1, settle_seconds=0, quick=True)
        results.sessions.append(Session(command, describe_machine(options.directory), versions))
        with asyncio.Runner(loop_factory=loop_factory()) as runner:
            runner.run(measure(rows, options, deadline, report))


def main(argv: Sequence[str]) -> int:
    """Return the exit status: 1 if a row failed or was not reached, 2 for invalid arguments or results."""
    given = arguments().parse_intermixed_args(argv)
    output = given.output or (None if given.smoke else SAVED)
    targets, results = make_targets(given.full), Results()
    try:
        rows = select(targets, given.patterns, not given.no_references)
        if output and (given.report or (given.patterns and output.exists())):
            results = msgspec.json.decode(output.read_bytes(), type=Results)
    except (ValueError, OSError, msgspec.DecodeError) as error:
        print(f"bench: {error}", file=sys.stderr)
        return 2
    if given.list:
        print(*rows, sep="\n")
        return 0
    if not given.report:
        run(given, command_line(argv, "bench.headline"), rows, results, output)
    if output == SAVED:
        write_pages(results, ROOT / "docs" / "benchmarks")
    print(details(results), target_tables(results, [each for each in targets if each.row in rows]), sep="\n\n")
    done = {name for name, row in results.rows.items() if row.session == len(results.sessions) and not row.errors}
    if not given.report and (missing := [str(row) for row in rows if str(row) not in done]):
        print(f"bench: failed or not reached: {' '.join(missing)}", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # stop the brokers, as on Ctrl-C
    try:
        sys.exit(main(sys.argv[1:]))
    except KeyboardInterrupt:
        sys.exit(130)
