"""A full disk or a power cut under `__consumer_offsets` blocks no commits, and its logs recover by themselves (O5)."""

from __future__ import annotations

import asyncio
import contextlib
import errno
from collections.abc import AsyncIterator

import pytest

from flyq.app.broker import Broker
from flyq.app.config import BrokerConfig, BrokerSection, ListenSection, StorageSection
from flyq.broker.groups import offsets_logs
from flyq.broker.groups.offsets_logs import OffsetsLogs
from flyq.metadata.image.group_image import OFFSETS_TOPIC, GroupsImage
from flyq.model.errors import NotReady, OffsetOutOfRange
from flyq.model.messages import core as m
from flyq.net.client import ClientConnection
from flyq.protocol import apis
from tests.support.groups.scripted_members import ScriptedMember, fetch_offsets, read_log, settle, wait_for_offset_logs
from tests.support.storage.sim_filesystem import SimFileSystem

CONFIG = BrokerConfig(
    broker=BrokerSection(data_dir="/data"), listen=ListenSection(port=0), storage=StorageSection(reserve_bytes=0)
)


@contextlib.asynccontextmanager
async def serving(fs: SimFileSystem, clean: bool = True) -> AsyncIterator[tuple[Broker, ClientConnection]]:
    broker = Broker(CONFIG, fs=fs)
    await broker.start()
    try:
        connection = await ClientConnection.open("127.0.0.1", broker.port, client_id="test")
        try:
            yield broker, connection
        finally:
            connection.close()
    finally:
        await broker.stop(clean)


async def join(connection: ClientConnection) -> ScriptedMember:
    """A member with all of a new topic."""
    created, _ = await connection.start_call(apis.CREATE_TOPICS, m.CreateTopicsRequest([m.NewTopic("t", 1)]))
    assert not created.topics[0].error
    member = ScriptedMember(connection, b"g", "t")
    await settle([member], 1)
    return member


@pytest.mark.slow
async def test_commits_continue_while_the_offsets_log_has_no_space(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(offsets_logs, "RETRY_SECONDS", 0.02)
    fs = SimFileSystem(1)
    async with serving(fs) as (broker, connection):
        member = await join(connection)
        (key,) = member.owned
        await member.commit((*key, 1))
        await wait_for_offset_logs(connection, lambda: broker.core.image)
        groups = broker.core.image.groups
        assert groups is not None
        number = groups.partition_of(b"g").number
        fs.fail("append", 1, errno.ENOSPC, path=f"/{OFFSETS_TOPIC}-{number}/")
        for offset in range(2, 6):
            assert not (await member.commit((*key, offset)))[0].error
        assert await fetch_offsets(connection, b"g") == {key: 5}
        assert len(await read_log(connection, groups.topic_id, number)) == 1
        broker.core._resources.disk_reserve.refresh()  # there is some again
        await wait_for_offset_logs(connection, lambda: broker.core.image)
    async with serving(fs) as (broker, connection):
        assert await fetch_offsets(connection, b"g") == {key: 5}
        await wait_for_offset_logs(connection, lambda: broker.core.image)


async def test_reading_the_offsets_logs_before_they_exist_raises_not_ready(monkeypatch: pytest.MonkeyPatch) -> None:
    """Metadata knows the topic a moment before its logs are there; it was called unknown."""
    may_open, open_logs = asyncio.Event(), OffsetsLogs._open

    async def open_later(logs: OffsetsLogs, groups: GroupsImage) -> None:
        await may_open.wait()
        await open_logs(logs, groups)

    monkeypatch.setattr(OffsetsLogs, "_open", open_later)
    async with serving(SimFileSystem(1)) as (broker, connection):
        await join(connection)
        groups = broker.core.image.groups
        assert groups is not None
        with pytest.raises(NotReady, match="being created"):
            await read_log(connection, groups.topic_id, 0)
        may_open.set()
        await wait_for_offset_logs(connection, lambda: broker.core.image)


async def test_a_committed_offset_that_is_not_written_yet_is_in_range(monkeypatch: pytest.MonkeyPatch) -> None:
    """A reader brings such an offset from the previous coordinator. A reset would skip or repeat records."""
    may_write, write = asyncio.Event(), OffsetsLogs._write

    async def write_later(logs: OffsetsLogs) -> None:
        await may_write.wait()
        await write(logs)

    async with serving(SimFileSystem(1)) as (broker, connection):
        member = await join(connection)
        (key,) = member.owned
        await wait_for_offset_logs(connection, lambda: broker.core.image)
        monkeypatch.setattr(OffsetsLogs, "_write", write_later)
        assert not (await member.commit((*key, 1)))[0].error
        groups = broker.core.image.groups
        assert groups is not None
        state = groups.partition_of(b"g")

        async def error_at(offset: int) -> int:
            request = m.FetchRequest([m.FetchPartition(groups.topic_id, state.number, offset)], 0)
            return (await connection.start_call(apis.FETCH, request))[0].partitions[0].error

        assert await error_at(state.next_offset) == NotReady.code
        assert await error_at(state.next_offset + 1) == OffsetOutOfRange.code
        may_write.set()
        await wait_for_offset_logs(connection, lambda: broker.core.image)
        assert not await error_at(state.next_offset)


async def test_a_broker_starts_without_space_for_the_offsets_logs(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """S7: something must serve to make room. They come when there is some."""
    monkeypatch.setattr(offsets_logs, "RETRY_SECONDS", 0.02)
    fs = SimFileSystem(1)
    async with serving(fs) as (broker, connection):
        member = await join(connection)
        (key,) = member.owned
        await member.commit((*key, 1))
        await wait_for_offset_logs(connection, lambda: broker.core.image)
        groups = broker.core.image.groups
        assert groups is not None
        number = groups.partition_of(b"g").number
    for name in fs.list_dir(f"/data/{OFFSETS_TOPIC}-{number}"):
        fs.unlink(f"/data/{OFFSETS_TOPIC}-{number}/{name}")
    fs.fail("create", 1, errno.ENOSPC, path=f"/{OFFSETS_TOPIC}-{number}")
    async with serving(fs) as (broker, connection):
        assert await fetch_offsets(connection, b"g") == {key: 1}
        member.use(connection)
        assert not (await member.commit((*key, 2)))[0].error
        assert "offsets logs cannot be created yet: the disk is full" in caplog.text
        broker.core._resources.disk_reserve.refresh()
        await wait_for_offset_logs(connection, lambda: broker.core.image)


async def test_power_loss() -> None:
    """Nothing flushes these logs: what is lost of them is written anew."""
    fs = SimFileSystem(1)
    async with serving(fs, clean=False) as (broker, connection):
        member = await join(connection)
        (key,) = member.owned
        for offset in range(1, 9):
            await member.commit((*key, offset))
        await wait_for_offset_logs(connection, lambda: broker.core.image)
    fs.crash("lose")
    async with serving(fs) as (broker, connection):
        assert await fetch_offsets(connection, b"g") == {key: 8}
        await wait_for_offset_logs(connection, lambda: broker.core.image)
