"""The brokers' CPU time per request at a fixed batch shape, for two versions: `python -m bench.lockstep BASE [HEAD]`.

See "CPU time per request" in bench/README.md.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import signal
import ssl
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator, Callable, Collection, Coroutine, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from operator import truediv
from pathlib import Path
from statistics import median

from bench.compare_commits import HEADER, table_row
from bench.compare_micro import BenchmarkResult
from bench.fleet.secure import AUTHORITY_FILE, USER, secure_flyq
from bench.flyq_cluster import FlyqCluster, broker_python, running_cluster
from bench.headline.brokers import temporary_topic
from bench.headline.command import positive
from bench.headline.meter import verify
from bench.headline.plan import Row, Setup
from bench.lockstep_waves import VALUE, FetchWaves, KafkaWaves, Login, NativeWaves, Waves
from bench.options import Options
from bench.process import set_cores
from bench.significance import PairedRun, compare_runs
from bench.source_tree import ROOT, CannotCompare
from bench.table import text_table

_VARIANTS = ("", "secure", "secure-quota", "native", "native-secure")
ROWS = {
    str(row): row
    for row in (
        *(Row(Setup(1, "os"), "produce-100", variant) for variant in _VARIANTS),
        *(Row(Setup(1, "os"), "commit-50", variant) for variant in _VARIANTS),
        Row(Setup(1, "os"), "fetch-50", ""),
        Row(Setup(1, "os"), "sessionless-50", ""),
        Row(Setup(1, "fsync"), "produce-100", ""),
        Row(Setup(3, "fsync"), "produce-100", ""),
        Row(Setup(3, "fsync", 120), "produce-100", ""),
    )
}
_DESCRIBE = """
import platform, flyq.host.accelerator as a
print(f"{a.__file__.rsplit('/', 2)[0]}, Python {platform.python_version()}, accelerator {'on' if a.ENABLED else 'off'}")
"""


def use_one_core(pids: Sequence[int]) -> None:
    """Cores differ in speed from moment to moment."""
    set_cores(pids, {max(os.sched_getaffinity(0))})


async def _open_partitions(brokers: FlyqCluster, topic: str, partitions: int) -> dict[int, int]:
    """Write a record to each partition, and return their leaders."""
    async with brokers.connect() as client, client.producer() as producer:
        await asyncio.gather(*(producer.send_and_wait(topic, VALUE, partition=n) for n in range(partitions)))
        return {state.partition: state.leader for state in await client.admin.describe_partitions([topic])}


@asynccontextmanager
async def prepared(row: Row, options: Options) -> AsyncIterator[Waves]:
    """Start a row's brokers and connect its clients. On exit, check that the topic has every record."""
    features = row.system.split("-")
    start = secure_flyq if "secure" in features else running_cluster
    async with start(options._replace(nodes=row.setup.nodes, kafka_listener=True)) as brokers:
        async with temporary_topic(brokers, row.setup) as topic, AsyncExitStack() as stack:
            leaders = await _open_partitions(brokers, topic.name, row.setup.partitions)
            login = await _login(brokers, "quota" in features) if "secure" in features else None
            kind = NativeWaves if "native" in features else KafkaWaves
            if row.action.startswith(("fetch", "sessionless")):
                kind = FetchWaves
            waves = kind(row.action, brokers, topic.name, leaders, login)
            await waves.connect(int(row.action.partition("-")[2]), stack)
            use_one_core(brokers.pids)
            yield waves
            verify(waves.records + len(leaders), await topic.count_records())
        await brokers.kill()  # a controlled shutdown would take longer than the run


async def _login(brokers: FlyqCluster, has_quota: bool) -> Login:
    async with brokers.connect() as client:
        if has_quota:
            await client.admin.alter_quota(f"User:{USER}", {"bytes_in_per_second": 10**9, "requests_per_second": 10**6})
        token = await client.admin.create_token(USER)
    return Login(ssl.create_default_context(cafile=brokers.directory / AUTHORITY_FILE), USER, token)


async def measure(row: Row, base: Options, head: Options, waves: int) -> PairedRun:
    """Start both versions, and time `waves` of each after half as many for warming up."""
    async with prepared(row, base) as first, prepared(row, head) as second:
        for _ in range(waves // 2 + waves + 1):
            await first.run()
            await second.run()
    base_costs, head_costs = first.costs()[-waves:], second.costs()[-waves:]
    return PairedRun(median(base_costs), median(head_costs), median(map(truediv, head_costs, base_costs)))


def version_options(version: str, directory: Path) -> Options:
    """Parse TREE, PYTHON or PYTHON:TREE. Raises `CannotCompare`."""
    python, _, tree = ("", "", version) if os.path.isdir(version) else version.partition(":")
    if tree and not Path(tree, "flyq/__init__.py").exists():  # the installed FlyQ would be measured instead
        raise CannotCompare(f"{tree} is not a source tree of FlyQ")
    if not (tree and not python) and not os.access(python, os.X_OK):
        raise CannotCompare(f"{python!r} is neither a directory nor the path of an interpreter")
    return Options(directory, python=python and os.path.abspath(python), source=tree and os.path.abspath(tree))


def describe(options: Options) -> str:
    """Return which FlyQ and Python the brokers will run. Raises `CannotCompare`."""
    python, environment = broker_python(options)
    result = subprocess.run([*python, "-c", _DESCRIBE], env=environment, capture_output=True, text=True)
    if result.returncode:
        raise CannotCompare(f"{python[0]} cannot import FlyQ:\n{result.stderr.strip()}")
    return result.stdout.strip()


def comparison_parser(module: str, subject: str, rows: Collection[str], runs: int = 3) -> argparse.ArgumentParser:
    """Return a parser with the arguments of every benchmark that compares the brokers of two versions."""
    description = f"Compare {subject} in two versions. Each is TREE, PYTHON or PYTHON:TREE."
    parser = argparse.ArgumentParser(prog=f"python -m {module}", description=description)
    add = parser.add_argument
    add("base", metavar="BASE", help="baseline version")
    add("head", metavar="HEAD", nargs="?", default=str(ROOT), help="version to evaluate  [the working tree]")
    add("--rows", nargs="+", choices=rows, default=list(rows), metavar="ROW", help=f"[{' '.join(rows)}]")
    add("--runs", type=positive(int), default=runs, help=f"runs per row  [{runs}]")
    add("--directory", type=Path, help="data directory  [temporary]")
    return parser


def parse_arguments(argv: Sequence[str]) -> argparse.Namespace:
    parser = comparison_parser("bench.lockstep", "the brokers' CPU time per request", ROWS)
    parser.add_argument("--waves", type=positive(int), default=50, help="timed waves per run  [50]")
    return parser.parse_args(argv)


def print_comparison(
    module: str,
    args: argparse.Namespace,
    unit: str,
    measure_row: Callable[[str, Options, Options], Coroutine[None, None, PairedRun]],
) -> int:
    """Measure and print what the arguments of a `comparison_parser` select. Return the exit code."""
    table = []
    try:
        with tempfile.TemporaryDirectory(prefix="flyq-bench-", dir=args.directory) as directory:
            base, head = (version_options(version, Path(directory).resolve()) for version in (args.base, args.head))
            print(f"base: {describe(base)}\nhead: {describe(head)}", flush=True)
            for name in args.rows:
                # Not uvloop, which would delay the writes until paused brokers have resumed.
                runs = [asyncio.run(measure_row(name, base, head)) for _ in range(args.runs)]
                table.append(table_row(name, BenchmarkResult(compare_runs(runs), unit)))
    except CannotCompare as error:
        print(f"{module}: {error}", file=sys.stderr)
        return 2
    except KeyboardInterrupt:
        return 130
    print(text_table(HEADER, table, right_aligned={1, 2, 4}))
    return 0


def main(argv: Sequence[str]) -> int:
    args = parse_arguments(argv)
    return print_comparison(
        "bench.lockstep", args, "1 request", lambda name, base, head: measure(ROWS[name], base, head, args.waves)
    )


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # stop the brokers, as on Ctrl-C
    sys.exit(main(sys.argv[1:]))
