"""`python -m bench.transactions.replay`: replay a segment of one-record transactions, and time the broker's pauses."""

from __future__ import annotations

import argparse
import asyncio
import math
import multiprocessing
import signal
import socket
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

from bench.flyq_cluster import FlyqCluster
from bench.headline.command import positive
from bench.machine import describe_machine, describe_versions
from bench.options import Options
from bench.process import cpu_seconds
from bench.table import format_number, markdown_table
from bench.transactions import replay_readers
from bench.transactions.large_log import LargeLog, write_segment
from bench.transactions.replay_readers import Replay, kafka_frame
from flyq.model.limits import MIB
from flyq.records.header import MAGIC, MAGIC_KAFKA

_TOPIC = "ledger"
_FORMATS = {"flyq": MAGIC, "kafka": MAGIC_KAFKA}
_PRODUCERS = 8
_HTTP_SECONDS = 10
"""HTTP pages are for browsing, and would need far longer than the other readers for the whole segment."""
_RECOVERY_SECONDS = 600
_PROBE_SECONDS = 0.002
_API_VERSIONS = 18


class Row(NamedTuple):
    """How the records are stored, and how they are read."""

    stored: str
    protocol: str
    isolation: str

    def __str__(self) -> str:
        return "-".join(self)


ROWS = (
    Row("flyq", "native", "committed"),
    Row("flyq", "native", "uncommitted"),
    Row("flyq", "kafka", "committed"),
    Row("flyq", "http", "committed"),
    Row("kafka", "kafka", "committed"),
    Row("kafka", "kafka", "uncommitted"),
)
_HEADER = ("Row", "Transactions/s", "MiB/s", "Broker CPU, µs/transaction", "Longest pause, ms", "In CPU time, ms")


def _longest_pause(address: str, pid: int, done: Callable[[], bool]) -> tuple[float, float]:
    """Return the longest wait for the response to a trivial request, and the most broker CPU time during one."""
    host, _, port = address.rpartition(":")
    longest = busiest = 0.0
    with socket.create_connection((host, int(port))) as connection, connection.makefile("rb") as responses:
        while not done():
            start, used = time.perf_counter(), cpu_seconds(pid)
            connection.sendall(kafka_frame(_API_VERSIONS, 0))
            if not responses.read(int.from_bytes(responses.read(4))):
                raise RuntimeError("the broker closed the connection")
            longest, busiest = max(longest, time.perf_counter() - start), max(busiest, cpu_seconds(pid) - used)
            time.sleep(_PROBE_SECONDS)
    return longest, busiest


def _measure(row: Row, args: argparse.Namespace, cluster: FlyqCluster, topic_id: int, log: LargeLog) -> list[str]:
    bounds = [log.next_offset * number // args.readers for number in range(args.readers + 1)]
    committed, [pid] = row.isolation == "committed", cluster.pids
    time_limit = min(args.seconds, _HTTP_SECONDS) if row.protocol == "http" else args.seconds
    replay = Replay(
        row.protocol, committed, cluster.address, cluster.kafka_address, _TOPIC, topic_id, args.partitions,
        [range(*pair) for pair in pairwise(bounds)], time_limit,
    )  # fmt: skip
    # The readers get a process of their own, so that they do not delay the probe.
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        used, reading = cpu_seconds(pid), pool.submit(replay_readers.run, replay)
        longest, busiest = _longest_pause(cluster.kafka_address, pid, reading.done)
        progress, seconds = reading.result()
    share = progress.offsets / log.next_offset
    expected = args.partitions * (log.committed if committed else log.transactions)
    if share == args.partitions and progress.records != expected:
        raise RuntimeError(f"{row} read {progress.records} records instead of {expected}")
    transactions = share * log.transactions
    cpu_us = (cpu_seconds(pid) - used) / transactions * 1e6
    figures = transactions / seconds, share * log.size / MIB / seconds, cpu_us, longest * 1000, busiest * 1000
    return [f"`{row}`", *map(format_number, figures)]


def _replace_segments(directory: Path, args: argparse.Namespace, magic: int) -> LargeLog:
    size = int(args.mib * MIB) // args.partitions
    for partition in range(args.partitions):
        [path] = directory.rglob(f"{_TOPIC}-{partition}/*.log")
        log = write_segment(path, size, abort_share=args.abort_share, producers=_PRODUCERS, magic=magic)
    return log


async def _wait_until_readable(cluster: FlyqCluster, log: LargeLog) -> None:
    async with cluster.connect() as client, asyncio.timeout(_RECOVERY_SECONDS):
        while True:
            if all(p.high_watermark == log.next_offset for p in await client.admin.describe_partitions([_TOPIC])):
                return
            await asyncio.sleep(0.1)


async def _measure_rows(rows: Sequence[Row], args: argparse.Namespace, directory: Path) -> list[list[str]]:
    """Measure rows of one stored format on a new broker."""
    cluster, lines = FlyqCluster(Options(directory, kafka_listener=True)), []
    try:
        await cluster.start()
        async with cluster.connect() as client:
            await client.admin.create_topics({_TOPIC: {"num_partitions": args.partitions}})
            topic_id = (await client.admin.describe_partitions([_TOPIC]))[0].topic_id
        await cluster.kill()
        log = _replace_segments(directory, args, _FORMATS[rows[0].stored])
        await cluster.start()
        await _wait_until_readable(cluster, log)
        for row in rows:
            lines.append(_measure(row, args, cluster, topic_id, log))
            print(*lines[-1], sep="  ", file=sys.stderr, flush=True)
    finally:
        await cluster.kill()
    return lines


def main(argv: Sequence[str]) -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.transactions.replay", description=__doc__)
    add = parser.add_argument
    add("patterns", nargs="*", metavar="PATTERN", help="measure only the rows whose names contain this")
    add("--mib", type=positive(float), default=1024, help="size of the log, over all partitions  [1024]")
    add("--partitions", type=positive(int), default=1, help="partitions, all of which each fetch reads  [1]")
    add("--readers", type=positive(int), default=3, help="concurrent readers, which divide the offsets  [3]")
    add("--abort-share", type=float, default=0.1, help="share of the transactions that are aborted  [0.1]")
    add("--seconds", type=positive(float), default=math.inf, help="time limit of each row  [none]")
    add("--directory", type=Path, help="where to keep the data during the run  [temporary]")
    args = parser.parse_args(argv)
    rows = [row for row in ROWS if any(pattern in str(row) for pattern in args.patterns or [""])]
    if not rows:
        parser.error(f"no row matches; the rows are {', '.join(map(str, ROWS))}")
    lines = []
    for stored in dict.fromkeys(row.stored for row in rows):
        with tempfile.TemporaryDirectory(prefix="flyq-bench-", dir=args.directory) as name:
            machine = describe_machine(Path(name))
            lines += asyncio.run(_measure_rows([row for row in rows if row.stored == stored], args, Path(name)))
    print(markdown_table(_HEADER, lines, range(1, len(_HEADER))))
    print("\n" + ", ".join(f"{name} {value}" for name, value in (machine | describe_versions()).items()))


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # stop the broker, as on Ctrl-C
    main(sys.argv[1:])
