"""Measure one compaction pass on one thread, without a broker or a bandwidth limit.

    python -m bench.compaction.offline --keys 500000 --batch 100 --format kafka --codec zstd

Writes each key twice, in random order, into a log in a temporary directory, and compacts it.
"""

from __future__ import annotations

import argparse
import os
import random
import secrets
import tempfile
import time
from pathlib import Path

from bench.process import memory_mib
from flyq.host.clock import SystemClock
from flyq.host.os_filesystem import OsFileSystem
from flyq.model.limits import MIB
from flyq.model.topic_config import TopicConfig
from flyq.records.builder import encode_batch
from flyq.records.formats.compression import CODEC_NAMES, codec_number
from flyq.records.header import MAGIC_KAFKA, parse_header
from flyq.records.rewriting.conversion import convert
from flyq.storage.compaction.key_map import SALT_SIZE
from flyq.storage.files.identity import PartitionIdentity
from flyq.storage.log.log import Log


def filled_log(directory: str, options: argparse.Namespace) -> Log:
    """Return a log whose segments are all sealed and below the high watermark."""
    config = TopicConfig(segment_bytes=64 * MIB, cleanup_policy="compact")
    log = Log.create(OsFileSystem(), f"{directory}/t-0", PartitionIdentity("c", 1, "t", 0), config, SystemClock())
    log.begin_epoch(1)
    rng, numbers = random.Random(1), list(range(options.keys)) * 2
    rng.shuffle(numbers)
    values = [rng.randbytes(options.size).hex().encode()[: options.size] for _ in range(options.batch)]
    for first in range(0, len(numbers), options.batch):
        keys = [b"customer-%012d" % number for number in numbers[first : first + options.batch]]
        batch = encode_batch([1] * len(keys), keys, values[: len(keys)], codec=codec_number(options.codec))
        if options.format == "kafka":
            batch = bytearray(convert(batch, parse_header(batch), MAGIC_KAFKA)[0].data)
        if not log.ready_to_append(len(batch), 1):
            log.prepare_append(len(batch), 1)
        log.append(batch, [(0, parse_header(batch))], 1, 1)
    log.roll()
    log.high_watermark = log.log_end_offset
    return log


def compact(log: Log, budget: int) -> None:
    """Run one compaction pass and print its cost."""
    now_ms, size = 2**40, log.size_bytes
    count = len(log.compaction.view(now_ms).segments)
    Path("/proc/self/clear_refs").write_text("5")  # resets the peak resident size
    memory, began, cpu = memory_mib(os.getpid()), time.perf_counter(), time.process_time()
    compaction = log.compaction.begin_pass(
        count, now_ms, budget=budget, salt=secrets.token_bytes(SALT_SIZE), pace=lambda _: None
    )
    compaction.build_key_map()
    for prepared in compaction.rewrite():
        log.swap(prepared)
    log.compaction.save_progress(compaction, now_ms)
    elapsed, cpu = time.perf_counter() - began, time.process_time() - cpu
    report, memory = compaction.report, memory_mib(os.getpid(), "VmHWM") - memory
    print(f"{size / MIB:.0f} MiB, {report.records_before} records, {report.keys} keys")
    print(f"{size / MIB / elapsed:.1f} MiB/s of wall time, {size / MIB / cpu:.1f} MiB/s of CPU time")
    print(f"{cpu / report.records_before * 1e6:.2f} us of CPU time per record")
    print(f"{report.records_after} records in {log.size_bytes / MIB:.1f} MiB remain; memory grew by {memory:.0f} MiB")


def main() -> None:
    parser = argparse.ArgumentParser(description="Measure the CPU time and memory of one compaction pass.")
    parser.add_argument("--keys", type=int, default=500_000, help="number of distinct keys")
    parser.add_argument("--size", type=int, default=100, help="value size in bytes")
    parser.add_argument("--batch", type=int, default=100, help="records per batch")
    parser.add_argument("--format", choices=("flyq", "kafka"), default="flyq")
    parser.add_argument("--codec", choices=CODEC_NAMES, default="none")
    parser.add_argument("--directory", help="parent of the temporary data directory")
    parser.add_argument("--budget-mib", type=int, default=128, help="key map memory budget in MiB")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(dir=options.directory) as directory:
        log = filled_log(directory, options)
        compact(log, options.budget_mib * MIB)
        log.close(clean=False)


if __name__ == "__main__":
    main()
