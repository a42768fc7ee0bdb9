"""`python -m bench`: component workloads and other systems. `bench.headline` is the main benchmark."""

from __future__ import annotations

import argparse
import asyncio
import os
import signal
import sys
import tempfile
import time
import traceback
from collections.abc import Callable, Sequence
from contextlib import aclosing
from pathlib import Path
from typing import NamedTuple

from bench import compare
from bench.machine import describe_machine, describe_versions
from bench.options import Options
from bench.pool import BrokerPool
from bench.rows import (
    CLUSTER_WORKLOADS,
    ON_KEPT_BROKERS,
    OTHERS,
    OWN,
    SYSTEMS,
    WORKLOADS,
    BadResults,
    Document,
    Row,
    write_document,
)
from bench.runner import LEFT_OUT, Progress, run_workload
from bench.systems import versions_of
from bench.table import HEAD, NUMBERS, cells, text_table
from bench.workloads import PROVIDERS
from flyq.cli.common.runtime import loop_factory

MIB = 1 << 20
WITH_TLS_TOO = ("produce-100B", "produce-1KiB", "paced-produce", "memory-idle")
"""Of a whole run with `--peer-tls both`; a workload that is asked for by name is always measured both ways."""


def arguments() -> argparse.ArgumentParser:
    """The command line."""
    parser = argparse.ArgumentParser(
        prog="python -m bench",
        description="Benchmark FlyQ against machine baselines and other systems. Slow results do not fail the run.",
        epilog=f"workloads: {' '.join(WORKLOADS)}; with --nodes: {' '.join(CLUSTER_WORKLOADS)}",
    )
    add = parser.add_argument
    add("workloads", nargs="*", metavar="WORKLOAD", help="workload names or prefixes  [all]")
    add("--runs", type=positive(int), help="repetitions of every case  [3]")
    add("--seconds", type=positive(float), help="duration of a throughput run  [1]")
    add(
        "--records",
        type=positive(int),
        default=0,
        help="records per run, instead of a duration  [depends on workload]",
    )
    add("--partitions", type=positive(int), default=6, help="partitions per topic in throughput runs  [6]")
    add("--nodes", choices=("1", "3", "both"), default="1", help="brokers: 1 is `flyq dev`, 3 a cluster  [1]")
    add("--peer-tls", choices=("off", "on", "both"), default="both", help="use TLS between brokers  [both]")
    add("--others", action="store_true", help=f"also measure {', '.join(OTHERS)}; downloaded if needed")
    add("--system", action="append", choices=SYSTEMS, help="system to measure; repeatable  [flyq and limit]")
    add("--large", action="store_true", help="also measure recovery with 10 GiB of sealed segments (needs 25 GiB)")
    add("--directory", type=Path, help="data directory, on the disk to measure  [temporary]")
    add("--output", type=Path, help="also write the results to this JSON file")
    add("--quick", action="store_true", help="run a short smoke test; the figures are not meaningful")
    add("--quiet", action="store_true", help="do not print progress")
    return parser


def positive(kind: Callable[[str], int | float]) -> Callable[[str], int | float]:
    def number(text: str) -> int | float:
        value = kind(text)
        if not 0 < value < 1e12:
            raise argparse.ArgumentTypeError(f"must be more than 0, not {text}")
        return value

    return number


class Stage(NamedTuple):
    """A workload on so many brokers."""

    workload: str
    nodes: int
    peer_tls: bool


def stages(names: Sequence[str], sizes: Sequence[int], peer_tls: str) -> list[Stage]:
    """What is measured, in order: the workloads that begin with one of the names. Raises `BadResults`."""
    there = [(each, nodes) for nodes in sizes for each in (WORKLOADS if nodes == 1 else CLUSTER_WORKLOADS)]
    for name in names:
        if not any(workload.startswith(name) for workload, _ in there):
            raise BadResults(f"there is no workload {name!r}; there are {', '.join(dict(there))}")
    found = []
    for workload, nodes in there:
        if names and not workload.startswith(tuple(names)):
            continue
        if nodes == 1 or peer_tls != "on":
            found.append(Stage(workload, nodes, peer_tls=False))
        if nodes > 1 and (peer_tls == "on" or (peer_tls == "both" and (names or workload in WITH_TLS_TOO))):
            found.append(Stage(workload, nodes, peer_tls=True))
    return found


def make_options(given: argparse.Namespace, directory: Path) -> Options:
    """The run that was asked for."""
    options = Options(
        directory,
        records=given.records,
        partitions=given.partitions,
        systems=frozenset(given.system or (SYSTEMS if given.others else OWN)),
        large=given.large,
    )
    if given.quick:
        options = options._replace(runs=1, seconds=0.1, recovery_bytes=32 * MIB, settle_seconds=0.2, quick=True)
    changes = {name: getattr(given, name) for name in ("runs", "seconds") if getattr(given, name)}
    return options._replace(**changes)


async def measure(
    plan: Sequence[Stage], options: Options, progress: Progress, keep: Callable[[list[Row]], None]
) -> tuple[list[Row], list[str]]:
    """All rows, and the workloads that failed. `keep` gets all rows so far after each stage: a run that is cut short
    has not been for nothing. One cluster at a time: two would share the cores. Only FlyQ is measured with TLS and
    without. A quick run has one broker for as many workloads as can share it."""
    rows: list[Row] = []
    failed: list[str] = []
    async with aclosing(BrokerPool()) as shared, aclosing(BrokerPool()) as kept:
        for at, (workload, nodes, tls) in enumerate(plan):
            if workload not in ON_KEPT_BROKERS or (at and nodes != plan[at - 1].nodes):
                await kept.aclose()
            again = tls and Stage(workload, nodes, peer_tls=False) in plan
            chosen = options._replace(
                nodes=nodes,
                peer_tls=tls,
                kept=kept,
                systems=options.systems & {"flyq"} if again else options.systems,
                shared=shared if options.quick and nodes == 1 else None,
            )
            done = {row.key for row in rows}
            try:
                rows += [row async for row in run_workload(workload, PROVIDERS, chosen, progress, done)]
            except Exception:
                traceback.print_exc()
                failed.append(workload)
            if rows:
                keep(rows)
    return rows, failed


def command_line(argv: Sequence[str], module: str = "bench") -> str:
    """What was measured, without where files of this machine lay: those are nobody else's."""
    words = iter(argv)
    kept = []
    for word in words:
        if word in ("--output", "--directory"):
            next(words, None)
        elif not word.startswith(("--output=", "--directory=")):
            kept.append(word)
    return " ".join(["python", "-m", module, *kept])


def main(argv: Sequence[str]) -> int:
    """Returns the exit status: 1 when a workload failed, 2 for a wrong call or results that cannot be used."""
    given = arguments().parse_args(argv)
    try:
        rows, failed = run(given, command_line(argv))
    except (BadResults, OSError) as error:
        print(f"bench: {error}", file=sys.stderr)
        return 2
    print(text_table(HEAD, [cells(row) for row in rows], NUMBERS))
    if beside := compare.comparison(rows):
        print("\n" + text_table(compare.HEAD, beside, compare.NUMBERS))
    if failed:
        print(f"bench: these failed and have no rows: {', '.join(failed)}", file=sys.stderr)
    return 1 if failed else 0


def run(given: argparse.Namespace, command: str) -> tuple[list[Row], list[str]]:
    """`measure` what was asked for, into the results file. Raises `BadResults`, `OSError`."""
    plan = stages(given.workloads, (1, 3) if given.nodes == "both" else (int(given.nodes),), given.peer_tls)
    left_out: list[str] = []

    def progress(line: str) -> None:
        if LEFT_OUT in line:
            left_out.append(line)
        if LEFT_OUT in line or not given.quiet:
            print(line, file=sys.stderr, flush=True)

    def keep(rows: list[Row]) -> None:
        if given.output is None:
            return
        about = machine | {"minutes": round((time.monotonic() - begin) / 60, 1), "left_out": left_out}
        others = versions_of({row.system for row in rows})
        write_document(given.output, Document(about, versions | others, command, rows))

    with tempfile.TemporaryDirectory(prefix="flyq-bench-", dir=given.directory) as directory:
        keep_bytecode(Path(directory))
        options = make_options(given, Path(directory))
        machine, versions, begin = describe_machine(options.directory), describe_versions(), time.monotonic()
        with asyncio.Runner(loop_factory=loop_factory()) as runner:
            rows, failed = runner.run(measure(plan, options, progress, keep))
        keep(rows)
    return rows, failed


def keep_bytecode(directory: Path) -> None:
    """Brokers start from compiled modules, as they do where FlyQ is installed, whatever this process was told."""
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    os.environ.setdefault("PYTHONPYCACHEPREFIX", str(directory / "bytecode"))


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # as with Ctrl-C, all servers end, too
    try:
        sys.exit(main(sys.argv[1:]))
    except KeyboardInterrupt:
        sys.exit(130)
