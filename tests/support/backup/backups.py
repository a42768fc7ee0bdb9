"""Helpers for backup tests."""

from __future__ import annotations

import asyncio
import contextlib
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path

from flyq.app.broker import Broker
from flyq.app.config import BrokerConfig, BrokerSection, ListenSection
from flyq.backup.creating.create import BackupRun
from flyq.backup.directory import BackupDirectory
from flyq.backup.restoring.execution import RestoreRun
from flyq.backup.restoring.plan import RestoreOptions, RestorePlan
from flyq.backup.retention import Retention
from flyq.client.api import Client, connect
from flyq.client.bulk.remote import Remote
from flyq.client.cluster.leaders import raise_first_error, request_leaders
from flyq.model.ids import TopicPartition
from flyq.model.messages.core import FetchPartition, FetchRequest, FetchResponse
from flyq.protocol import apis
from flyq.records.header import iter_headers
from flyq.records.reader import read_records
from tests.support.commands import environment

ORDERS = TopicPartition("orders", 0)
COMPACTED = {
    "cleanup.policy": "compact",
    "segment.bytes": 4096,
    "delete.retention.ms": 0,
    "min.compaction.lag.ms": "1d",
}
Event = Callable[[], Awaitable[object]]


class RemoteWithHook(Remote):
    """Runs `event` between the second and the third request for records."""

    def __init__(self, client: Client, event: Event | None) -> None:
        super().__init__(client)
        self.event, self._calls = event, 0

    async def call_leader(self, *arguments):
        self._calls += 1
        if self._calls == 3 and self.event:
            await self.event()
            self.event = None
        return await super().call_leader(*arguments)


async def back_up(
    client: Client, path: Path | str, event: Event | None = None, full: bool = False, keep: int | None = None
) -> tuple[int, str]:
    """Return the bytes copied and the warnings."""
    directory, sizes, remote = BackupDirectory(str(path)), [], RemoteWithHook(client, event)
    with directory.opened(write=True):
        job = BackupRun(remote, directory, sizes.append, full=full, retention=Retention(keep))
        manifest = await job.run(0)
    assert remote.event is None
    assert not directory.problems(manifest.files(), lambda _: None)
    return sum(sizes), "\n".join(job.warnings)


async def restore(
    client: Client, path: Path, event: Event | None = None, name: str = "manifest", **options
) -> RestorePlan:
    directory, remote = BackupDirectory(str(path)), RemoteWithHook(client, event)
    with directory.opened():
        plan = RestorePlan(
            directory.read_manifest(name), await remote.metadata(), RestoreOptions(**options), remote.principal, 0
        )
        await RestoreRun(remote, directory, plan).run(lambda _: None)
    assert remote.event is None
    return plan


async def contents(client: Client, topic: str = "orders", partition: int = 0) -> tuple[int, int, list]:
    """Return the log start, the high watermark and the records between them, read with ordinary fetches."""
    tp, cluster, records = TopicPartition(topic, partition), client._require_open_cluster(), []
    end = (await client.admin.list_offsets({tp: "latest"}))[tp].offset
    offset = start = (await client.admin.list_offsets({tp: "earliest"}))[tp].offset

    async def fetch(connection, leaders):
        nonlocal offset
        request = FetchRequest([FetchPartition(leaders[0].topic_id, partition, offset)], formats=(2, 3))
        response, data = await cluster.request(connection, apis.FETCH, request, FetchResponse)
        records.extend(record for record in read_records(data) if record.offset >= offset)
        offset = max((header.next_offset for _, header in iter_headers(data)), default=offset)
        return response.partitions

    while offset < end:
        raise_first_error(await request_leaders(cluster, [tp], fetch))
    return start, end, records


async def produce(client: Client, keys, value: bytes | None = bytes(3000), topic: str = "orders") -> None:
    """Append one batch per key to partition 0."""
    async with client.producer(linger_ms=0) as producer:
        for key in keys:
            await producer.send_and_wait(topic, value, key=str(key).encode(), headers=[("h", b"1")], partition=0)


@contextlib.asynccontextmanager
async def broker(path: Path, cluster_id: str = "", **settings):
    section = BrokerSection(data_dir=str(path), cluster_id=cluster_id, **settings)
    config = BrokerConfig(broker=section, listen=ListenSection(port=0))
    async with Broker(config) as running, connect(f"127.0.0.1:{running.port}") as client:
        client.address, client.broker = f"127.0.0.1:{running.port}", running
        yield client


async def admin_command(client, *arguments, succeeds: bool = True) -> str:
    command = sys.executable, "-m", "flyq", "admin", *map(str, arguments), "-b", client.address
    process = await asyncio.create_subprocess_exec(
        *command, env=environment(), stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT
    )
    output = (await process.communicate())[0].decode()
    assert (process.returncode == 0) == succeeds, output
    return output


def files(path: Path) -> dict[str, bytes]:
    return {file.name: file.read_bytes() for file in path.iterdir()}


async def compact(client, *removed: int) -> None:
    """Compact until these offsets are removed."""
    await client.admin.alter_configs("orders", {"min.compaction.lag.ms": 0})
    async with asyncio.timeout(60):
        while {record.offset for record in (await contents(client))[2]} & set(removed):
            await client.admin.run_compaction(["orders"], wait=True)
    await client.admin.alter_configs("orders", {"min.compaction.lag.ms": "1d"})
