"""A failover to a standby, against a cold restore: `python -m bench.backup_standby --size 1GiB --partitions 100`.

The store is a local SeaweedFS behind a delay, and FLYQ_TEST_PRIVILEGED=1 lets the benchmark install it. The disk must
hold the records once for the store, and once for each replica.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import os
import secrets
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from fastcrc.crc32 import iscsi as crc32c

from bench.delay_proxy import delay_proxy
from bench.flyq_cluster import FlyqCluster, running_cluster
from bench.options import Options
from bench.process import MEASURED_COMMAND
from flyq.backup.directory import MANIFEST
from flyq.backup.location import open_storage
from flyq.backup.manifest import DataFile, Manifest, PartitionBackup, data_file_name, encode_manifest
from flyq.backup.storage import request_each
from flyq.client.api import connect
from flyq.host.ports import reserved_ports
from flyq.model.ids import TopicPartition
from flyq.model.limits import KIB
from flyq.model.messages.backup import ClusterMetadata, ExportedTopic
from flyq.model.units import format_size, parse_size
from flyq.records.builder import encode_batch
from tests.support.backup.object_stores import BUCKET, cloud_environment, seaweedfs
from tests.support.programs import conda

URL, TOPIC = f"s3://{BUCKET}/flyq", "orders"
BATCH_RECORDS = 32


class Backups:
    """Writes backups of one topic directly, which is several times cheaper than producing and copying the records."""

    def __init__(self, partitions: int) -> None:
        self.storage, self._series, self._sequence = open_storage(URL), secrets.token_hex(8), 0
        self.partitions = [PartitionBackup(0, []) for _ in range(partitions)]

    def add(self, size: int) -> None:
        """Add a backup with about `size` bytes of new records."""
        now, count = time.time_ns() // 10**6, len(self.partitions)
        with ThreadPoolExecutor(4) as workers:
            list(workers.map(lambda number: self._extend(number, -(-size // count // KIB), now), range(count)))
        self._sequence += 1
        metadata = ClusterMetadata("primary", 1, topics=[ExportedTopic(TOPIC, 1, now, count, 1, {})])
        manifest = Manifest(secrets.token_hex(8), now, metadata, {TOPIC: self.partitions}, history=[])
        manifest.series, manifest.sequence = {TOPIC: self._series}, self._sequence
        self.storage.replace(MANIFEST, encode_manifest(manifest))

    def _extend(self, number: int, records: int, now: int) -> None:
        partition, step = self.partitions[number], min(records, BATCH_RECORDS)
        batch = bytes(encode_batch([now] * step, [None] * step, [os.urandom(KIB) for _ in range(step)]))
        body = bytearray(batch[8:])  # the checksum covers neither the base offset nor the leader epoch
        body[4:8] = bytes(4)
        end = partition.end_offset + records
        while (base := partition.end_offset) < end:
            offsets = range(base, min(end, base + self.storage.file_bytes // KIB), step)
            data = b"".join(part for offset in offsets for part in (offset.to_bytes(8), body))
            file = DataFile(data_file_name(1, number, base), base, offsets[-1] + step, now, 0, len(data), crc32c(data))
            self.storage.replace(file.name, data)
            partition.files.append(file)


async def restore(name: str, cluster: FlyqCluster, *options: str) -> float:
    await asyncio.to_thread(os.sync)
    command = sys.executable, "-c", MEASURED_COMMAND, "admin", "backup", "restore", URL, "--yes", "--format=json"
    began = time.perf_counter()
    process = await asyncio.create_subprocess_exec(
        *command, *options, "-b", cluster.address, stdout=asyncio.subprocess.PIPE
    )
    output, _ = await process.communicate()
    seconds = time.perf_counter() - began
    if process.returncode:
        raise SystemExit(process.returncode)
    cpu, peak_kib = map(float, output.split()[-2:])
    print(f"{name}: {seconds:.2f} s, {cpu:.2f} s of CPU, peak memory {peak_kib / KIB:.0f} MiB", flush=True)
    return seconds


async def check_ends(cluster: FlyqCluster, backups: Backups) -> None:
    expected = {TopicPartition(TOPIC, number): p.end_offset for number, p in enumerate(backups.partitions)}
    async with connect(cluster.address) as client:
        ends = await client.admin.list_offsets(dict.fromkeys(expected, "latest"))
    if {tp: end.offset for tp, end in ends.items()} != expected:
        raise SystemExit("the restored partitions do not end where the backup does")


def time_expiry(backups: Backups, count: int) -> None:
    names, delayed = [data_file_name(2, 0, number) for number in range(count)], open_storage(URL)
    request_each(backups.storage, names, lambda name: backups.storage.replace(name, b"expired"))
    began = time.perf_counter()
    delayed.remove_all(names)
    print(f"removing {count} files: {time.perf_counter() - began:.2f} s")


async def run(directory: Path, port: int, delayed_port: int, options: argparse.Namespace) -> None:
    backups, new = Backups(options.partitions), max(1, int(options.size * options.new_percent / 100))
    brokers = Options(directory, nodes=options.nodes)
    await asyncio.to_thread(backups.add, (options.size - new) * options.history)
    old = sum(partition.size for partition in backups.partitions)
    async with delay_proxy(delayed_port, port, options.round_trip_ms / 2000):
        async with running_cluster(brokers) as standby:
            await restore(f"set-up of {format_size(old)} without the delay", standby, "--standby")
            await asyncio.to_thread(backups.add, new)
            missing = sum(partition.size for partition in backups.partitions) - old
            with cloud_environment(delayed_port, directory):
                warm = await restore(f"failover with {format_size(missing)} new", standby)
            await check_ends(standby, backups)
        with cloud_environment(delayed_port, directory):
            if options.cold:
                async with running_cluster(brokers) as empty:
                    print(f"failover / cold restore: {warm / await restore('cold restore', empty):.2f}")
                    await check_ends(empty, backups)
            await asyncio.to_thread(time_expiry, backups, options.expired)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--size", type=parse_size, default="1GiB", help="size of the topic")
    parser.add_argument("--partitions", type=int, default=100)
    parser.add_argument("--new-percent", type=float, default=1, help="the part of --size that the standby lacks")
    parser.add_argument("--history", type=int, default=1, help="multiplies the part that the standby has")
    parser.add_argument("--cold", action=argparse.BooleanOptionalAction, default=True, help="also time a cold restore")
    parser.add_argument("--expired", type=int, default=200, help="number of files to remove")
    parser.add_argument("--round-trip-ms", type=float, default=80)
    parser.add_argument("--nodes", type=int, default=1, help="brokers in each cluster")
    parser.add_argument("--directory", help="data directory")
    options = parser.parse_args()
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="flyq-bench-", dir=options.directory)))
        port = stack.enter_context(seaweedfs(conda.program("weed"), directory / "seaweedfs"))
        stack.enter_context(cloud_environment(port, directory))
        [delayed_port] = stack.enter_context(reserved_ports(1))
        asyncio.run(run(directory, port, delayed_port, options))


if __name__ == "__main__":
    main()
