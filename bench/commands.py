"""The CPU time and peak memory of `flyq produce` and `flyq consume`, beside kcat's: `python -m bench.commands`.

The programs take turns against one FlyQ broker. Each loads a file into a new topic, and reads that topic into a file.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import random
import shutil
import signal
import subprocess
import sys
import tempfile
import zlib
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from statistics import median
from typing import NamedTuple

from bench.flyq_cluster import FlyqCluster, broker_python, running_cluster
from bench.headline.command import positive
from bench.lockstep import describe, version_options
from bench.options import Options
from bench.source_tree import CannotCompare
from bench.table import format_number, text_table

_HEADER = ("Command", "Program", "CPU, s", "x kcat", "Peak memory, MiB", "Elapsed, s")
# A child's ru_maxrss starts at the size of its parent, so a small process starts the command.
_LAUNCHER = """
import os, sys, time
started = time.perf_counter()
_, status, used = os.wait4(os.posix_spawn(sys.argv[1], sys.argv[1:], os.environ), 0)
print("", used.ru_utime + used.ru_stime, used.ru_maxrss / 1024, time.perf_counter() - started, file=sys.stderr)
sys.exit(os.waitstatus_to_exitcode(status))
"""


class Cost(NamedTuple):
    cpu_seconds: float
    peak_mib: float
    seconds: float


class Program(NamedTuple):
    """Two command lines, to which the topic's name is appended."""

    produce: list[str]
    consume: list[str]
    environment: dict[str, str]


def flyq_program(version: Options, address: str, keyed: bool) -> Program:
    python, environment = broker_python(version)
    produce, consume = ([*python, "-m", "flyq", name, "-b", address] for name in ("produce", "consume"))
    consume += ["-o", "start", "-e", "-f", "%k:%v\\n" if keyed else "value"]
    return Program(produce + ["-K:"] * keyed, consume, environment)


def kcat_program(path: str, address: str, keyed: bool) -> Program:
    command = [path, "-b", address, *["-K:"] * keyed]
    return Program([*command, "-Pt"], [*command, "-Cqet"], dict(os.environ))


def write_lines(path: Path, count: int) -> None:
    """Write distinct lines of 250 bytes, each a key, a colon and a value."""
    randbytes = random.Random(0).randbytes
    with path.open("w") as file:
        file.writelines(f"{number:09}:{randbytes(120).hex()}\n" for number in range(count))


def fingerprint(path: Path) -> tuple[int, int]:
    """Return a file's size and a checksum of its lines. It ignores their order, which partitions change."""
    with path.open("rb") as file:
        return path.stat().st_size, sum(map(zlib.crc32, file))


def run_command(command: Sequence[str], environment: dict[str, str], source: Path, output: Path) -> Cost:
    launcher = [sys.executable, "-IS", "-c", _LAUNCHER, *command]
    with source.open("rb") as stdin, output.open("wb") as stdout:
        done = subprocess.run(launcher, env=environment, stdin=stdin, stdout=stdout, stderr=subprocess.PIPE, text=True)
    if done.returncode:
        raise CannotCompare(f"{' '.join(command)} failed: {done.stderr.strip()}")
    return Cost(*map(float, done.stderr.split()[-3:]))


async def measure(
    cluster: FlyqCluster, programs: dict[str, Program], args: argparse.Namespace
) -> dict[str, dict[str, list[Cost]]]:
    """Return the cost of each run, by command and program."""
    source, output = cluster.directory / "input", cluster.directory / "output"
    write_lines(source, args.lines)
    expected = fingerprint(source)
    costs: dict[str, dict[str, list[Cost]]] = {"produce": defaultdict(list), "consume": defaultdict(list)}
    async with cluster.connect() as client:
        for run in range(args.runs):
            for name in reversed(programs) if run % 2 else programs:
                topic, (produce, consume, environment) = f"{name}-{run}", programs[name]
                await client.admin.create_topics({topic: {"num_partitions": args.partitions}})
                for row, command in (("produce", produce), ("consume", consume)):
                    cost = await asyncio.to_thread(run_command, [*command, topic], environment, source, output)
                    costs[row][name].append(cost)
                if await asyncio.to_thread(fingerprint, output) != expected:
                    raise CannotCompare(f"{name} did not read the lines that it was given to write")
                await client.admin.delete_topics([topic])
    return costs


def table_row(command: str, program: str, runs: list[Cost], kcat_runs: list[Cost] | None) -> list[str]:
    cpu, memory, seconds = (format_number(median(column)) for column in zip(*runs, strict=True))
    ratios = [own.cpu_seconds / kcat.cpu_seconds for own, kcat in zip(runs, kcat_runs or (), strict=False)]
    return [command, program, cpu, f"{median(ratios):.2f}" if ratios else "-", memory, seconds]


async def compare(args: argparse.Namespace, directory: Path) -> None:
    kcat = None if args.without_kcat else shutil.which("kcat")
    if kcat is None and not args.without_kcat:
        raise CannotCompare("kcat is not on PATH; install it, for example with apt-get, or pass --without-kcat")
    versions = {"flyq": version_options(args.head, directory) if args.head else Options(directory)}
    if args.base:
        versions["base"] = version_options(args.base, directory)
    for name, version in versions.items():
        print(f"{name}: {describe(version)}", flush=True)
    async with running_cluster(versions["flyq"]._replace(kafka_listener=True)) as cluster:
        programs = {name: flyq_program(version, cluster.address, args.keyed) for name, version in versions.items()}
        if kcat is not None:
            programs["kcat"] = kcat_program(kcat, cluster.kafka_address, args.keyed)
        costs = await measure(cluster, programs, args)
    rows = [table_row(command, name, runs[name], runs.get("kcat")) for command, runs in costs.items() for name in runs]
    print(text_table(_HEADER, rows, right_aligned={2, 3, 4, 5}))


def parse_arguments(argv: Sequence[str]) -> argparse.Namespace:
    description = "Compare flyq produce and flyq consume with kcat. A version is TREE, PYTHON or PYTHON:TREE."
    parser = argparse.ArgumentParser(prog="python -m bench.commands", description=description)
    add = parser.add_argument
    add("--head", metavar="VERSION", help="version of the commands and the broker  [this interpreter's]")
    add("--base", metavar="VERSION", help="also measure this version's commands")
    add("--lines", type=positive(int), default=2_000_000, help="lines of 250 bytes  [2000000]")
    add("--partitions", type=positive(int), default=6, help="partitions of the topic  [6]")
    add("--keyed", action="store_true", help="split each line into key and value")
    add("--without-kcat", action="store_true", help="measure only FlyQ")
    add("--runs", type=positive(int), default=3, help="runs per program; the table has their medians  [3]")
    add("--directory", type=Path, help="data directory  [temporary]")
    return parser.parse_args(argv)


def main(argv: Sequence[str]) -> int:
    args = parse_arguments(argv)
    try:
        with tempfile.TemporaryDirectory(prefix="flyq-bench-", dir=args.directory) as directory:
            asyncio.run(compare(args, Path(directory).resolve()))
    except CannotCompare as error:
        print(f"bench.commands: {error}", file=sys.stderr)
        return 2
    except KeyboardInterrupt:
        return 130
    return 0


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # stop the broker, as on Ctrl-C
    sys.exit(main(sys.argv[1:]))
