"""Measure compaction speed and memory use, on one thread, without a broker or a bandwidth limit.

    python -m bench.compaction --size 100 --mib 64 --keys 50000 --directory /var/tmp

Writes a log of random keys into a temporary directory, compacts it once, and prints MiB of log per second of wall time
and of CPU time. `--keys-only N` measures only the key map.
"""

from __future__ import annotations

import argparse
import random
import resource
import secrets
import tempfile
import time

from flyq.host.clock import SystemClock
from flyq.host.os_filesystem import OsFileSystem
from flyq.model.limits import MIB
from flyq.model.topic_config import TopicConfig
from flyq.records.builder import encode_batch
from flyq.records.formats.compression import CODEC_NAMES, codec_number
from flyq.records.header import parse_header
from flyq.storage.compaction.key_map import KeyMap, slots_for
from flyq.storage.files.identity import PartitionIdentity
from flyq.storage.log.log import Log


def filled_log(directory: str, options: argparse.Namespace) -> Log:
    """Return a log of `options.mib` MiB whose segments are all sealed and below the high watermark."""
    config = TopicConfig(segment_bytes=64 * MIB, cleanup_policy="compact")
    log = Log.create(OsFileSystem(), f"{directory}/t-0", PartitionIdentity("c", 1, "t", 0), config, SystemClock())
    log.begin_epoch(1)
    rng, value = random.Random(1), secrets.token_bytes(options.size)
    count = max(1, min(1000, 64 * 1024 // options.size))
    while log.size_bytes < options.mib * MIB:
        keys = [b"customer-%08d" % rng.randrange(options.keys) for _ in range(count)]
        batch = encode_batch([1] * count, keys, [value] * count, codec=codec_number(options.codec))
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
    began, cpu = time.perf_counter(), time.process_time()
    compaction = log.compaction.begin_pass(
        count, now_ms, budget=budget, salt=secrets.token_bytes(16), pace=lambda _: None
    )
    compaction.build_key_map()
    for prepared in compaction.rewrite():
        log.swap(prepared)
    log.compaction.save_progress(compaction, now_ms)
    elapsed, cpu = time.perf_counter() - began, time.process_time() - cpu
    report = compaction.report
    print(f"{size / MIB:.0f} MiB, {report.records_before} records, {report.keys} keys")
    print(f"{size / MIB / elapsed:.1f} MiB/s of wall time, {size / MIB / cpu:.1f} MiB/s of CPU time")
    print(f"{cpu / report.records_before * 1e6:.2f} us of CPU time per record")
    print(f"{log.size_bytes / MIB:.1f} MiB remain; peak memory {_peak_memory_mib()} MiB")


def measure_key_map(count: int) -> None:
    """Measure only the key map."""
    key_map = KeyMap(0, slots_for(2**40, count), secrets.token_bytes(16))
    cpu = time.process_time()
    for first in range(0, count, 1000):
        key_map.put({b"customer-%012d" % n: n for n in range(first, min(first + 1000, count))})
    cpu = time.process_time() - cpu
    cost = f"{cpu / count * 1e6:.2f} us/key; peak memory {_peak_memory_mib()} MiB"
    print(f"{len(key_map)} keys in {key_map.size / MIB:.0f} MiB, {cost}")


def _peak_memory_mib() -> int:
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss // 1024


def main() -> None:
    parser = argparse.ArgumentParser(description="Measure compaction speed and memory use.")
    parser.add_argument("--size", type=int, default=100, help="value size in bytes")
    parser.add_argument("--mib", type=int, default=64, help="log size in MiB")
    parser.add_argument("--keys", type=int, default=50_000, help="number of distinct keys")
    parser.add_argument("--codec", choices=CODEC_NAMES, default="none")
    parser.add_argument("--directory", help="parent of the temporary data directory")
    parser.add_argument("--budget-mib", type=int, default=128, help="key map memory budget in MiB")
    parser.add_argument("--keys-only", type=int, metavar="N", help="measure only the key map")
    options = parser.parse_args()
    if options.keys_only:
        measure_key_map(options.keys_only)
        return
    with tempfile.TemporaryDirectory(dir=options.directory) as directory:
        log = filled_log(directory, options)
        compact(log, options.budget_mib * MIB)
        log.close(clean=False)


if __name__ == "__main__":
    main()
