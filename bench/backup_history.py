"""The backup commands after a long and a short history: `python -m bench.backup_history`.

The store is an S3 server in this process, with a delay but no bandwidth limit. The history is generated, and the
measured commands continue it with real brokers. Each backup adds one record to every partition, and expires one backup.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import os
import statistics
import sys
import tempfile
import time
from collections import defaultdict
from pathlib import Path
from typing import Any

from bench.flyq_cluster import running_cluster
from bench.generated_history import GeneratedHistory
from bench.options import Options
from bench.process import MEASURED_COMMAND
from flyq.client.api import connect
from flyq.client.backup.directory import MANIFEST
from flyq.client.backup.manifest import decode_manifest, encode_manifest
from flyq.model.ids import TopicPartition
from flyq.model.limits import KIB
from flyq.model.units import format_size, parse_size
from tests.support.backup.memory_s3 import MemoryS3
from tests.support.backup.object_stores import BUCKET, cloud_environment, http_server

TOPIC = "orders"


class Site:
    """A primary and a standby at these addresses, and a location that keeps `count` backups."""

    def __init__(self, store: MemoryS3, count: int, primary: str, standby: str, options: argparse.Namespace) -> None:
        self._store, self._count, self._primary, self._standby, self._options = store, count, primary, standby, options
        self._url, self._manifest, self._end = f"s3://{BUCKET}/{count}", f"{count}/{MANIFEST}", 0
        self.seconds: dict[str, list[float]] = defaultdict(list)
        self.peak_mib: dict[str, float] = defaultdict(float)

    async def prepare(self) -> None:
        async with connect(self._primary) as client:
            await client.admin.create_topics({TOPIC: {"num_partitions": self._options.partitions}})
            await self._produce(self._count, b"")
            await client.admin.create_backup(self._url, keep=self._count)
        GeneratedHistory(self._store, f"{self._count}/", self._options.record_size).write()
        objects = sum(key.startswith(f"{self._count}/") for key in self._store.objects)
        size = format_size(self._store.objects[self._manifest].size)
        print(f"{self._count} backups: {objects} objects, a manifest of {size}", flush=True)
        async with connect(self._standby) as client:
            await client.admin.restore_backup(self._url, standby=True)

    async def _produce(self, count: int, value: bytes) -> None:
        async with connect(self._primary) as client, client.producer() as producer:
            for partition in range(self._options.partitions):
                for _ in range(count):
                    await producer.send(TOPIC, value, partition=partition)
        self._end += count

    async def back_up(self) -> None:
        await self._produce(1, os.urandom(self._options.record_size))
        report = await self._measure("backup", "create", "-b", self._primary)
        if report["warnings"] or len(report["removed"]) != 1:
            raise SystemExit(f"the backup did not continue the history: {report['warnings'][:3]}")

    async def follow(self) -> None:
        await self._measure("standby run", "restore", "--standby", "--yes", "-b", self._standby)

    async def fail_over(self) -> None:
        await self._measure("failover", "restore", "--yes", "-b", self._standby)
        partitions = [TopicPartition(TOPIC, number) for number in range(self._options.partitions)]
        async with connect(self._standby) as client:
            ends = await client.admin.list_offsets(dict.fromkeys(partitions, "latest"))
        if {end.offset for end in ends.values()} != {self._end}:
            raise SystemExit("the restored partitions do not end where the primary's do")

    async def list_backups(self) -> None:
        listed = await self._measure("list", "list")
        if len(listed["backups"]) != self._count:
            raise SystemExit("the list is incomplete")
        latest = decode_manifest(self._store.objects[self._manifest].read(), MANIFEST)
        for backup in latest.history or ():
            backup.summary = None
        self._store.put(self._manifest, encode_manifest(latest))
        if await self._measure("list without summaries", "list") != listed:
            raise SystemExit("the summaries differ from the manifests")

    async def _measure(self, name: str, action: str, *options: str) -> Any:
        command = sys.executable, "-c", MEASURED_COMMAND, "admin", "backup", action, self._url, "--format=json"
        self._store.requests.clear()
        began, pipe = time.perf_counter(), asyncio.subprocess.PIPE
        process = await asyncio.create_subprocess_exec(*command, *options, stdout=pipe, stderr=pipe)
        output, errors = await process.communicate()
        self.seconds[name].append(time.perf_counter() - began)
        if process.returncode:
            raise SystemExit(errors.decode())
        report, cpu, peak_kib = output.rsplit(maxsplit=2)
        self.peak_mib[name] = max(self.peak_mib[name], int(peak_kib) / KIB)
        requests = ", ".join(f"{count} {kind}" for kind, count in sorted(self._store.requests.items()))
        print(
            f"  {self._count} backups, {name}: {self.seconds[name][-1]:.2f} s, {float(cpu):.2f} s of CPU; {requests}",
            flush=True,
        )
        return json.loads(report)


async def run(directory: Path, options: argparse.Namespace) -> None:
    store, sites = MemoryS3(), []
    async with contextlib.AsyncExitStack() as stack:
        stack.enter_context(cloud_environment(await stack.enter_async_context(http_server(store.handle)), directory))
        for count in options.baseline, options.backups:
            primary, standby = [
                await stack.enter_async_context(running_cluster(Options(directory, nodes=1))) for _ in range(2)
            ]
            sites.append(Site(store, count, primary.address, standby.address, options))
            await sites[-1].prepare()
        store.delay = options.round_trip_ms / 1000
        for step in *[Site.back_up, Site.follow] * options.runs, Site.back_up, Site.fail_over, Site.list_backups:
            for site in sites:
                await step(site)
    short, long = sites
    for name, seconds in long.seconds.items():
        median = statistics.median(seconds)
        print(
            f"{name}: median {median:.2f} s, longest {max(seconds):.2f} s, peak memory {long.peak_mib[name]:.0f} MiB, "
            f"{median / statistics.median(short.seconds[name]):.2f} x the same with {options.baseline} backups"
        )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--backups", type=int, default=2016, help="the default is a week of one every five minutes")
    parser.add_argument("--baseline", type=int, default=20, help="the number of backups to compare with")
    parser.add_argument("--partitions", type=int, default=100)
    parser.add_argument("--record-size", type=parse_size, default="1KiB", help="a standby stores all records")
    parser.add_argument("--runs", type=int, default=3, help="standby runs before the failover")
    parser.add_argument("--round-trip-ms", type=float, default=80)
    parser.add_argument("--directory", help="data directory")
    options = parser.parse_args()
    if not 2 <= options.baseline < options.backups:
        parser.error("--baseline must be at least 2, and less than --backups")
    with tempfile.TemporaryDirectory(prefix="flyq-bench-", dir=options.directory) as directory:
        asyncio.run(run(Path(directory), options))


if __name__ == "__main__":
    main()
