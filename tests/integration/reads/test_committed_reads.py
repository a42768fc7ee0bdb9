"""What native and HTTP readers see of transactions (T7, T10), and their lag."""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import aiohttp
import pytest

import flyq
from flyq.app.broker import Broker
from flyq.broker.monitoring.groups import lag as group_lag
from flyq.broker.services.fetch import empty_batches
from flyq.cli.state.sample import SampleRequest
from flyq.cli.state.snapshot import ClusterPoller, compile_name_filter
from flyq.cli.top.command import _Watch
from flyq.client.api import Client
from flyq.model.errors import NotReady, UsageError
from flyq.model.messages import core as m
from flyq.protocol import apis
from flyq.records.header import iter_headers
from flyq.records.reader import read_records
from flyq.replica.partition import Partition
from flyq.storage.log.log import Log
from flyq.testing.helpers import AsyncHelpers
from tests.support.brokers.evictions import BOTH_TIERS, evict, tiered_broker
from tests.support.clusters.cluster import TIMEOUT, ProcessCluster
from tests.support.kafka.listener import kafka_broker
from tests.support.storage.log_inspection import aborted_ranges
from tests.support.transactions.raw_transactions import (
    ABORTED,
    COMMITTED,
    END,
    EVERYTHING,
    TransactionWriter,
    transaction_writer,
)

TP = flyq.TopicPartition("t", 0)
OPEN = [(END, b"open"), (END + 1, b"behind")]
LEVELS = pytest.mark.parametrize(
    ("level", "expected", "end"), [("read_committed", COMMITTED, END), ("read_uncommitted", EVERYTHING + OPEN, END + 2)]
)


@pytest.fixture
def tiered() -> bool:
    return False


@pytest.fixture
async def broker(tmp_path: Path, tiered: bool, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Broker]:
    monkeypatch.setattr(group_lag, "CACHE_SECONDS", 0)
    monkeypatch.setattr("flyq.testing.helpers._GRACE_SECONDS", TIMEOUT)  # all the time that a wait of 0 s has
    async with (tiered_broker if tiered else kafka_broker)(tmp_path) as broker:
        yield broker


@pytest.fixture
async def client(broker: Broker) -> AsyncIterator[Client]:
    async with flyq.connect(broker.address) as client:
        yield client


@pytest.fixture
async def writer(broker: Broker, tiered: bool) -> AsyncIterator[TransactionWriter]:
    async with transaction_writer(broker.address, "t") as writer:
        await writer.write_sample()
        if tiered:
            await evict(broker, "t")
        yield writer


async def leave_open(writer: TransactionWriter) -> None:
    await writer.write("one", b"open")
    await writer.write(None, b"behind")


async def get(broker: Broker, path: str, status: int = 200) -> Any:
    async with aiohttp.ClientSession() as session, session.get(f"http://{broker.address}{path}") as response:
        assert response.status == status
        return await (response.json() if path.startswith("/v1") else response.text())


def pairs(records: Any) -> list[tuple[int, bytes]]:
    return [(record.offset, record.value) for record in records]


@pytest.mark.slow
@LEVELS
@BOTH_TIERS
async def test_consumer(writer: TransactionWriter, client: Client, level: Any, expected: list[Any], end: int) -> None:
    await leave_open(writer)
    async with client.consumer("t", isolation_level=level) as consumer:
        assert await consumer.position(TP) == (await consumer.end_offsets([TP]))[TP] == end
        assert pairs([record async for record in consumer.backwards(100)]) == expected[::-1]
        assert pairs([record async for record in consumer.backwards(2)]) == expected[:-3:-1]
        for offset in range(END + 3):
            found = (await consumer.offsets_for_times({TP: writer.first_timestamp + offset}))[TP]
            assert (found and found.offset) == next((first for first, _ in expected if first >= offset), None)
        await consumer.seek_to_beginning()
        assert pairs([await consumer.getone() for _ in expected]) == expected
        assert await consumer.getmany() == {}
        assert await consumer.position(TP) == consumer.high_watermark(TP) == end
    assert (await client.admin.list_offsets({TP: "latest"}, isolation_level=level))[TP].offset == end
    query = m.ListOffsetsRequest([m.OffsetQuery(writer.topic_id, 0, m.AT_MAX_TIMESTAMP)], level != "read_committed")
    assert (await writer.call(apis.LIST_OFFSETS, query))[0].partitions[0].offset == expected[-1][0]


async def test_an_unknown_isolation_level_is_refused(broker: Broker, writer: TransactionWriter, client: Client) -> None:
    level: Any = "committed"
    with pytest.raises(UsageError, match=r"isolation_level .*read_committed"):
        client.consumer("t", isolation_level=level)
    with pytest.raises(UsageError, match=r"isolation_level .*read_committed"):
        await anext(client.lookup("t", "key", "k", isolation_level=level))
    for path in ("records?", "lookup?field=key&value=k&"):
        assert "read_committed or" in str(await get(broker, f"/v1/topics/t/{path}isolation_level={level}", 400))


@pytest.mark.interpreted
@pytest.mark.slow
@pytest.mark.parametrize("formats", [(3,), (2,), (2, 3)])
@pytest.mark.parametrize("from_disk", [False, True])
@BOTH_TIERS
async def test_fetches_of_any_start_and_size_are_contiguous(
    writer: TransactionWriter, formats: tuple[int, ...], from_disk: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    await leave_open(writer)
    await writer.fetch(0, formats=formats, read_uncommitted=True)  # aborted batches are now in the conversion cache
    if from_disk:
        read = Log.read
        monkeypatch.setattr(
            Log, "read", lambda *arguments, cached_only=False: None if cached_only else read(*arguments)
        )
    for offset, size, backwards in ((o, s, b) for o in range(END) for s in (1, 1 << 20) for b in (False, True)):
        result, data = await writer.fetch(offset + backwards, size, formats=formats, backwards=backwards)
        headers = [header for _, header in iter_headers(data)]
        covered = [number for header in headers for number in range(header.base_offset, header.next_offset)]
        assert offset in covered and covered == list(range(covered[0], covered[-1] + 1)) and covered[-1] < END
        assert pairs(read_records(data)) == [record for record in COMMITTED if record[0] in covered]
        assert {header.magic for header in headers} <= set(formats)
        assert (result.high_watermark, result.ends) == (END, (END, END + 2))
    for backwards in (False, True):
        assert not len((await writer.fetch(END + 1, backwards=backwards))[1])


@pytest.mark.slow
@pytest.mark.parametrize("commit", [False, True])
async def test_a_waiting_fetch_wakes_when_the_transaction_ends(writer: TransactionWriter, commit: bool) -> None:
    waiting = asyncio.ensure_future(writer.fetch(END, max_wait_ms=60_000))
    await leave_open(writer)
    assert not waiting.done()
    await writer.finish("one", commit=commit)
    assert pairs(read_records((await waiting)[1])) == OPEN[not commit :]


@pytest.mark.slow
async def test_a_large_aborted_transaction_is_skipped_in_bounded_steps(
    writer: TransactionWriter, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(empty_batches, "_MAX_SCANS", 2)
    for _ in range(10):
        await writer.write("one", bytes(70_000))
    await writer.finish("one", commit=False)
    assert (await writer.fetch(END, 1000, 60_000, min_bytes=1000))[0].size == 3 * 61  # without waiting for `min_bytes`
    async with client.consumer("t", max_partition_fetch_bytes=1024) as consumer:
        consumer.seek(TP, END - 3)
        assert (await consumer.lag())[TP].records == 0
        assert pairs([record async for record in consumer.backwards(1)]) == COMMITTED[-1:]
        await writer.write(None, b"after")
        assert (await consumer.getone()).value == b"after"


@pytest.mark.slow
@pytest.mark.interpreted
@pytest.mark.parametrize("backwards", [False, True])
@pytest.mark.parametrize("change", ["deletion", "leader epoch"])
async def test_a_read_is_refused_if_its_abort_may_have_been_forgotten(
    writer: TransactionWriter, client: Client, monkeypatch: pytest.MonkeyPatch, backwards: bool, change: str
) -> None:
    read, from_disk = Log.read, Partition._from_disk

    async def read_then_change(*arguments: Any) -> Any:
        result = await from_disk(*arguments)
        if change == "deletion":
            await client.admin.delete_records({TP: END})
        else:
            monkeypatch.setattr(Partition, "leader_epoch", 99)
        return result

    monkeypatch.setattr(Log, "read", lambda *arguments, cached_only=False: None if cached_only else read(*arguments))
    monkeypatch.setattr(Partition, "_from_disk", read_then_change)
    request = m.FetchRequest([m.FetchPartition(writer.topic_id, 0, 5 if backwards else 3)], 0, backwards=backwards)
    response, payload = await writer.call(apis.FETCH, request)
    assert (response.partitions[0].error, len(payload)) == (NotReady.code, 0)


@pytest.mark.interpreted
async def test_a_read_is_refused_if_compaction_removes_its_abort(
    broker: Broker, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    read, from_disk = Log.read, Partition._from_disk

    async def read_then_compact(partition: Partition, *arguments: Any) -> Any:
        result = await from_disk(partition, *arguments)
        monkeypatch.undo()
        await client.admin.alter_topics({"t": {"set": {"cleanup.policy": "compact", "segment.ms": 1}}})
        async with asyncio.timeout(TIMEOUT):
            while aborted_ranges(partition.log, 3, 4):
                await partition.housekeeping()
                await client.admin.run_compaction(["t"])
        return result

    async with transaction_writer(broker.address, "t") as writer:
        await writer.write_sample()
        monkeypatch.setattr(
            Log, "read", lambda *arguments, cached_only=False: None if cached_only else read(*arguments)
        )
        monkeypatch.setattr(Partition, "_from_disk", read_then_compact)
        response, payload = await writer.call(apis.FETCH, m.FetchRequest([m.FetchPartition(writer.topic_id, 0, 3)], 0))
        assert (response.partitions[0].error, len(payload)) == (NotReady.code, 0)
        assert set(pairs(read_records((await writer.fetch(3))[1]))) <= set(COMMITTED)


@pytest.mark.slow
@LEVELS
async def test_lookups_count_only_visible_records(
    writer: TransactionWriter, client: Client, level: Any, expected: list[Any], end: int
) -> None:
    await leave_open(writer)
    for newest_first in (False, True):
        for limit in (1, 4, None):
            found = client.lookup("t", "key", "k", newest_first=newest_first, limit=limit, isolation_level=level)
            assert pairs([record async for record in found]) == expected[:: -1 if newest_first else 1][:limit]


@pytest.mark.slow
@LEVELS
async def test_http_pages(broker: Broker, writer: TransactionWriter, level: str, expected: list[Any], end: int) -> None:
    await leave_open(writer)
    option = "" if level == "read_committed" else f"&isolation_level={level}"
    for path, step in (("records?", 1), ("records?backwards=1", -1), ("lookup?field=key&value=k", -1)):
        found, page = [], {"cursor": "", "more": True}
        while page.get("more", page["cursor"]):
            page = await get(broker, f"/v1/topics/t/{path}&limit=2&cursor={page['cursor']}{option}")
            found += [(record["offset"], record["value"].encode()) for record in page["records"]]
        assert found == expected[::step]
    page = await get(broker, f"/v1/topics/t/records?from=@{writer.first_timestamp + ABORTED[0][0]}{option}")
    assert page["partitions"][0]["high"] == end
    assert page["records"][0]["offset"] == next(offset for offset, _ in expected if offset >= ABORTED[0][0])


@BOTH_TIERS
async def test_a_group_commits_past_the_final_marker(writer: TransactionWriter, client: Client) -> None:
    async with client.consumer("t", group_id="g", auto_offset_reset="earliest") as consumer:
        assert pairs([await consumer.getone() for _ in COMMITTED]) == COMMITTED
        await consumer.commit()
        await consumer.getmany()
    assert (await client.admin.group_lag("g"))[TP].position == END


@pytest.mark.slow
@pytest.mark.parametrize("level", ["read_committed", "read_uncommitted"])
@BOTH_TIERS
async def test_a_new_group_starts_at_its_own_end(writer: TransactionWriter, client: Client, level: Any) -> None:
    await leave_open(writer)
    async with client.consumer("t", group_id="g", isolation_level=level, auto_offset_reset="latest") as consumer:
        await writer.finish("one", commit=True)
        await writer.write(None, b"new")
        assert (await consumer.getone()).value == (b"open" if level == "read_committed" else b"new")


@pytest.mark.slow
@BOTH_TIERS
async def test_every_tool_shows_the_same_lag(broker: Broker, writer: TransactionWriter, client: Client) -> None:
    """The group commits its last record plus one, as released and many Kafka clients do."""
    poller, helpers = ClusterPoller(compile_name_filter(".*", "", ".*", "")), AsyncHelpers(lambda: [broker.address])
    monitor = broker.core._running.history._lag

    async def check(records: int, next_record: int | None) -> None:
        def is_age(seconds: float | None) -> bool:
            if next_record is None:
                return seconds == 0
            return seconds is not None and seconds >= (60_000 - next_record) / 1000

        lag = (await client.admin.group_lag("g"))[TP]
        assert lag.records == records and is_age(lag.seconds)
        for _ in range(2):  # the second round uses the caches
            [position] = (await poller.poll(client)).positions
            assert position.lag == records and is_age(position.seconds)
            [row] = (await get(broker, "/v1/groups?lag=1"))["groups"]
            assert row["lag"] == records and is_age(row["lag_seconds"])
        group = await get(broker, "/v1/groups/g")
        assert group["lag"] == records and is_age(group["lag_seconds"])
        assert re.findall(r"^flyq_consumer_group_lag\{.* (\S+)$", await get(broker, "/metrics"), re.M) == [
            f"{records}.0"
        ]
        assert await monitor.lags_of_in_sync_replicas() == {(b"g", "t", 0): records}
        assert (await _Watch(SampleRequest(), "name", None).poll(client, None))["groups"][0]["lag_records"] == records
        if records:
            with pytest.raises(TimeoutError, match="committed"):
                await helpers.wait_for_group("g", timeout=0)
        else:
            await helpers.wait_for_group("g")

    async with client.consumer(partitions=[TP], group_id="g", enable_auto_commit=False) as consumer:
        await consumer.commit({TP: 6})
        await check(END - 6, 9)
        await consumer.commit({TP: 10})
    await check(0, None)
    await writer.write("one", b"open", b"too")
    await check(2, END)
    await writer.finish("one", commit=False)
    await check(0, None)
    assert pairs(await helpers.read_records("t")) == COMMITTED


@pytest.mark.slow
async def test_forwarded_reads_keep_their_isolation_level(tmp_path: Path) -> None:
    async with ProcessCluster(tmp_path) as cluster, transaction_writer(cluster.bootstrap, "t") as writer:
        await writer.write_sample()
        await leave_open(writer)
        async with (await cluster.client()).consumer(partitions=[TP], group_id="g", enable_auto_commit=False) as group:
            await group.commit({TP: 10})
        follower = cluster.others(await cluster.leader("t"))[0]
        for level, expected in (("read_committed", COMMITTED), ("read_uncommitted", EVERYTHING + OPEN)):
            for path in ("records?", "lookup?field=key&value=k&order=oldest&"):
                _, body = await follower.get(f"/v1/topics/t/{path}isolation_level={level}", TIMEOUT)
                assert [(r["offset"], r["value"].encode()) for r in json.loads(body)["records"]] == expected

        async def shows_the_lag() -> bool:
            status, body = await follower.get("/v1/groups/g", TIMEOUT)
            return status == 200 and json.loads(body)["lag"] == len(OPEN)

        await cluster.until(shows_the_lag, "the follower has applied the commit and shows the lag")
