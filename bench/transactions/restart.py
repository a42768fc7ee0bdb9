"""`python -m bench.transactions.restart`: restart a killed broker that has a segment of one-record transactions.

Running millions of transactions would take an hour, so their batches are appended to the stopped broker's `Log`, with
the flushes and checkpoints that a broker makes at `--rate`. The log is abandoned at the worst moment: two housekeeping
rounds after the last snapshot that was saved. The page cache stays warm, as it does after kill -9.

The same log is then checkpointed, truncated, rolled and deleted in a worker thread, while an event loop is timed.
"""

from __future__ import annotations

import argparse
import asyncio
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from bench.flyq_cluster import FlyqCluster
from bench.headline.command import positive
from bench.machine import describe_machine, describe_versions
from bench.options import Options
from bench.process import cpu_seconds
from bench.table import format_number, markdown_table
from bench.transactions.large_log import write_segment
from flyq.host.clock import SystemClock
from flyq.host.os_filesystem import OsFileSystem
from flyq.model.limits import MIB
from flyq.model.topic_config import TopicConfig
from flyq.records.header import BatchHeader, iter_headers
from flyq.replica.maintenance.housekeeping import HOUSEKEEPING_SECONDS
from flyq.storage.files.identity import read_identity
from flyq.storage.files.log_types import RecoveryPoint
from flyq.storage.log.log import Log

_TOPIC = "ledger"
_APPEND_BYTES = 64 * 1024
_RECOVERY_SECONDS = 600
_TICK_SECONDS = 0.001


def _open(directory: Path) -> Log:
    fs, path = OsFileSystem(), str(directory)
    return Log.open(fs, path, read_identity(fs, path), TopicConfig(), SystemClock(), recovery=RecoveryPoint())


def _chunks(path: Path) -> Iterator[tuple[bytearray, list[tuple[int, BatchHeader]]]]:
    data = bytearray()
    with path.open("rb") as file:
        while more := file.read(_APPEND_BYTES):
            data += more
            batches = list(iter_headers(data))
            size = sum(header.size for _, header in batches)
            yield data[:size], batches
            del data[:size]


def _fill(directory: Path, args: argparse.Namespace) -> int:
    """Append the transactions and leave the files as a kill would. Return the log end offset."""
    source = directory.parent.parent / "source"
    end = write_segment(source, int(args.mib * MIB), abort_share=args.abort_share, producers=args.producers).next_offset
    round_offsets = int(2 * args.rate * HOUSEKEEPING_SECONDS)
    rounds = list(range(end - 2 * round_offsets, 0, -round_offsets))
    log = _open(directory)
    log.begin_epoch(epoch := max(log.leader_epochs.latest, 0))
    for data, batches in _chunks(source):
        now_ms = int(time.time() * 1000)
        if not log.ready_to_append(len(data), now_ms):
            log.prepare_append(len(data), now_ms)
        log.high_watermark = log.append(data, batches, epoch, now_ms).next_offset if batches else 0
        if rounds and log.log_end_offset >= rounds[-1]:
            rounds.pop()
            log.mark_flushed(log.sync())
            if log.prepare_checkpoint():
                log.checkpoint()
    log.sync()
    log.close(clean=False)
    source.unlink()
    if args.no_saved_state:
        for path in (*directory.glob("*.txn"), *directory.glob("*.psnap")):
            path.unlink()
    return end


async def _restart(cluster: FlyqCluster, end: int) -> tuple[float, float]:
    """Return the seconds and the CPU seconds from starting the process until it serves the whole log."""
    started = time.perf_counter()
    async with asyncio.timeout(_RECOVERY_SECONDS):
        await cluster.start()
        async with cluster.connect() as client:
            while True:
                if (await client.admin.describe_partitions([_TOPIC]))[0].high_watermark == end:
                    return time.perf_counter() - started, cpu_seconds(cluster.pids[0])
                await asyncio.sleep(0.01)


async def _longest_pause(log: Log, operation: Callable[[], object]) -> tuple[float, float]:
    """Run `operation` in a worker. Return the loop's longest pause, and the most CPU time that was used during one."""
    work = asyncio.get_running_loop().run_in_executor(None, operation)
    longest = busiest = 0.0
    while not work.done():
        start, used = time.perf_counter(), time.process_time()
        log._producer_state.transactions.aborted.covers(0, log.log_end_offset)  # waits for the lock that fetches need
        await asyncio.sleep(_TICK_SECONDS)
        longest, busiest = max(longest, time.perf_counter() - start), max(busiest, time.process_time() - used)
    await work
    return longest, busiest


async def _pauses(directory: Path) -> list[tuple[str, float, float]]:
    log = _open(directory)
    end = log.high_watermark = log.log_end_offset
    operations: dict[str, Callable[[], object]] = {
        "checkpoint": lambda: log.prepare_checkpoint() and log.checkpoint(),
        "truncation": lambda: log.truncate_to(end - 1, below_high_watermark=True),
        "roll": log.roll,
        "retention": lambda: (log.delete_segments(1), log.purge_deleted(0, immediately=True)),
    }
    try:
        return [(name, *await _longest_pause(log, operation)) for name, operation in operations.items()]
    finally:
        log.close(clean=False)


async def _measure(args: argparse.Namespace, root: Path) -> list[list[str]]:
    cluster = FlyqCluster(Options(root))
    try:
        await cluster.start()
        async with cluster.connect() as client:
            await client.admin.create_topics({_TOPIC: {"num_partitions": 1}})
        await cluster.kill()
        directory = cluster.directory / "1" / f"{_TOPIC}-0"
        figures = [("Restart after kill -9", *await _restart(cluster, _fill(directory, args)))]
    finally:
        await cluster.kill()
    figures += [(f"Longest pause during {name}", *seconds) for name, *seconds in await _pauses(directory)]
    return [[name, *(format_number(value * 1000) for value in seconds)] for name, *seconds in figures]


def main(argv: Sequence[str]) -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.transactions.restart", description=__doc__)
    add = parser.add_argument
    add("--mib", type=positive(float), default=1024, help="size of the segment  [1024]")
    add("--abort-share", type=float, default=0.1, help="share of the transactions that are aborted  [0.1]")
    add("--producers", type=positive(int), default=8, help="concurrent producers  [8]")
    add("--rate", type=positive(int), default=5000, help="transactions per second, for the checkpoints  [5000]")
    add("--no-saved-state", action="store_true", help="delete the transaction files and producer snapshots")
    add("--directory", type=Path, help="where to keep the data during the run  [temporary]")
    args = parser.parse_args(argv)
    with tempfile.TemporaryDirectory(prefix="flyq-bench-", dir=args.directory) as root:
        machine = describe_machine(Path(root))
        lines = asyncio.run(_measure(args, Path(root)))
    print(markdown_table(("Measurement", "ms", "In CPU time, ms"), lines, range(1, 3)))
    print("\n" + ", ".join(f"{name} {value}" for name, value in (machine | describe_versions()).items()))


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # stop the broker, as on Ctrl-C
    main(sys.argv[1:])
