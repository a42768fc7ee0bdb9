"""The queries below `Admin` that operator tools use, against fake brokers.

Covers the status of committed offsets, groups spread over several responses, and polling brokers while one is down.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

import pytest

import flyq
from flyq.client.admin.group_requests import split_resets
from flyq.client.api import Client
from flyq.client.consumer.lag import OffsetLag, measure_lag
from flyq.model import errors as e
from flyq.model.ids import TopicPartition
from flyq.model.limits import MAX_COMMIT_ENTRIES, MIB
from flyq.model.messages import offset as o
from flyq.protocol import apis
from flyq.records.builder import build_batch, hole_batch
from flyq.records.message import Message
from tests.support.clients.fake_broker import HANG, FakeBroker, FakeLog

TPS = [TopicPartition("t", n) for n in range(3)]


@pytest.fixture
async def pair() -> AsyncIterator[tuple[FakeBroker, FakeBroker]]:
    """Two brokers; topic `t` has three partitions, 2 leads the second."""
    async with FakeBroker() as first, FakeBroker(2, same_cluster_as=first) as second:
        first.add_topic("t", 3)
        first.topics["t"].logs[1].leader = 2
        yield first, second


@pytest.fixture
async def client(pair: tuple[FakeBroker, FakeBroker]) -> AsyncIterator[Client]:
    async with flyq.connect(pair[0].address, request_timeout_ms=2000) as client:
        yield client


def fill(log: FakeLog, *timestamps: int, size: int = 1) -> None:
    """One batch of these."""
    log.append(bytes(build_batch([Message(b"x" * size, None, None, stamp) for stamp in timestamps], now_ms=0)))


async def stand(client: Client, offsets: dict[TopicPartition, int], **options: Any) -> Any:
    return await measure_lag(client._require_open_cluster(), offsets, timeout=2.0, **options)


async def test_lag_uses_the_timestamp_of_the_record_at_the_offset(
    pair: tuple[FakeBroker, FakeBroker], client: Client
) -> None:
    logs = pair[0].topics["t"].logs
    fill(logs[0], 100, 200, 300)
    fill(logs[1], 50)
    found = await stand(client, {TPS[0]: 1, TPS[1]: 1, TPS[2]: 0})
    assert found == {TPS[0]: OffsetLag(0, 3, 2, 200), TPS[1]: OffsetLag(0, 1, 0), TPS[2]: OffsetLag(0, 0, 0)}
    assert (await stand(client, {TPS[0]: 1}, times=False)) == {TPS[0]: OffsetLag(0, 3, 2)}


async def test_an_offset_that_the_log_does_not_have(pair: tuple[FakeBroker, FakeBroker], client: Client) -> None:
    log = pair[0].topics["t"].logs[0]
    fill(log, *range(100, 110))
    log.start = 4
    assert (await stand(client, {TPS[0]: 1}))[TPS[0]] == OffsetLag(4, 10, 6, 104)
    assert (await stand(client, {TPS[0]: 99}))[TPS[0]] == OffsetLag(4, 10, 0)


async def test_holes_are_skipped(pair: tuple[FakeBroker, FakeBroker], client: Client) -> None:
    log = pair[0].topics["t"].logs[0]
    fill(log, 100)
    log.append(bytes(hole_batch(0, 4, 1)))
    log.append(bytes(hole_batch(0, 4, 1)))
    fill(log, 700)
    assert (await stand(client, {TPS[0]: 1}))[TPS[0]] == OffsetLag(0, 12, 11, 700)
    log.append(bytes(hole_batch(0, 4, 1)))
    assert (await stand(client, {TPS[0]: 12}))[TPS[0]] == OffsetLag(0, 17, 0, None), "no record is left"


async def test_large_batches_come_in_turn(pair: tuple[FakeBroker, FakeBroker]) -> None:
    topic = pair[0].add_topic("large", 6)
    for n, log in enumerate(topic.logs):
        fill(log, 100 + n, size=2 * MIB)
    wanted = {TopicPartition("large", n): 0 for n in range(6)}
    async with flyq.connect(pair[0].address) as client:
        found = await stand(client, wanted)
    assert {tp.partition: one.next_timestamp_ms for tp, one in found.items()} == {n: 100 + n for n in range(6)}
    assert len(pair[0].seen(apis.FETCH)) > 1


async def test_a_damaged_batch_has_no_time(pair: tuple[FakeBroker, FakeBroker], client: Client) -> None:
    log = pair[0].topics["t"].logs[0]
    fill(log, 100)
    header, batch = log.batches[0]
    log.batches[0] = header, batch[:-1] + bytes([batch[-1] ^ 1])
    assert (await stand(client, {TPS[0]: 0}))[TPS[0]] == OffsetLag(0, 1, 1, None)


async def test_a_leader_that_is_silent_does_not_hide_the_others(
    pair: tuple[FakeBroker, FakeBroker], client: Client
) -> None:
    first, second = pair
    fill(first.topics["t"].logs[0], 100)
    second.script(apis.FETCH, *[HANG] * 20)
    found = await measure_lag(client._require_open_cluster(), {TPS[0]: 0, TPS[1]: 0}, timeout=0.5)
    assert found[TPS[0]] == OffsetLag(0, 1, 1, 100)
    assert isinstance(found[TPS[1]], e.RequestTimedOut)


async def test_a_response_may_leave_groups_out(pair: tuple[FakeBroker, FakeBroker], client: Client) -> None:
    requested: list[list[bytes]] = []

    def respond(message: Any, payload: Any) -> Any:
        requested.append(list(message.groups))
        return o.DescribeGroupsResponse([o.GroupInfo(group=group, state="empty") for group in message.groups[:2]]), ()

    for broker in pair:
        broker.script(apis.DESCRIBE_GROUPS, *[respond] * 10)
    groups = [b"a", b"b", b"c", b"d", b"e"]
    assert list(await client.admin._groups.describe(groups)) == groups
    assert requested == [groups, groups[2:], groups[4:]]
    requested.clear()
    assert list(await client.admin._groups.describe(dict.fromkeys(groups, 1_500))) == groups
    assert requested == [groups[:2], groups[2:4], groups[4:]]  # large results are requested in pieces
    assert await client.admin._groups.describe([]) == {}


async def test_group_requests_are_not_retried_forever(pair: tuple[FakeBroker, FakeBroker]) -> None:
    for broker in pair:
        broker.script(apis.DESCRIBE_GROUPS, *[lambda *_: (o.DescribeGroupsResponse(), ())] * 50)
    async with flyq.connect(pair[0].address, request_timeout_ms=500) as client:
        with pytest.raises(e.NotAvailable):
            await client.admin._groups.describe([b"a"])


def test_resets_fit_their_requests() -> None:
    small = [o.ResetPartition(1, n, 5) for n in range(4_000)]
    large = [o.ResetPartition(1, n, 5, metadata=b"m" * 1024) for n in range(1_000)]
    for resets in (small, large, small[:1], []):
        parts = split_resets(resets)
        assert [reset for part in parts for reset in part] == resets
        assert all(len(part) <= MAX_COMMIT_ENTRIES for part in parts)
        assert all(sum(64 + len(reset.metadata) for reset in part) <= 192 * 1024 for part in parts)
    assert len(split_resets(small)) == 2


async def test_inspecting_brokers_while_one_is_down(pair: tuple[FakeBroker, FakeBroker]) -> None:
    first, second = pair
    async with flyq.connect(first.address, request_timeout_ms=300) as client:
        await client._require_open_cluster().connection(1)
        await second.stop()
        health = await client.admin._health()
        assert health[1] == []
        assert isinstance(health[2], e.BrokerUnreachable)
        states = await client.admin.describe_partitions(["t"])
        logs = await client.admin._leader_logs(states)
        assert (first.topics["t"].topic_id, 0) in logs
        first.requests.clear()
        assert await client.admin._leader_logs(states, unresponsive_brokers=frozenset((1, 2))) == {}
        assert first.seen(apis.DESCRIBE_LOGS) == []
