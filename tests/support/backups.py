"""Helpers for backup tests."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from pathlib import Path

from flyq.client.api import Client
from flyq.client.backup.create import BackupRun
from flyq.client.backup.directory import BackupDirectory
from flyq.client.backup.plan import RestoreOptions, RestorePlan
from flyq.client.backup.remote import Remote
from flyq.client.backup.restore import RestoreRun
from flyq.client.cluster.leaders import raise_first_error, request_leaders
from flyq.model.ids import TopicPartition
from flyq.model.messages.core import FetchPartition, FetchRequest, FetchResponse
from flyq.protocol import apis
from flyq.records.header import iter_headers
from flyq.records.reader import read_records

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


async def back_up(client: Client, path: Path, event: Event | None = None, full: bool = False) -> tuple[int, str]:
    """Return the bytes copied and the warnings."""
    directory, sizes, remote = BackupDirectory(str(path)), [], RemoteWithHook(client, event)
    with directory.opened(write=True):
        job = BackupRun(remote, directory, sizes.append, full=full)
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
