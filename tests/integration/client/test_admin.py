"""The client's cluster admin calls against fake brokers: request routing and merging of responses."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

import pytest

import flyq
from flyq.client.api import Client
from flyq.model import errors as e
from flyq.model.ids import TopicPartition
from flyq.model.messages import cluster as c
from flyq.protocol import apis
from tests.support.clients.fake_broker import HANG, FakeBroker


@pytest.fixture
async def pair() -> AsyncIterator[tuple[FakeBroker, FakeBroker]]:
    """Two brokers; topic `t` has three partitions, 2 leads the second, the third has no leader."""
    async with FakeBroker() as first, FakeBroker(2, same_cluster_as=first) as second:
        first.add_topic("t", 3)
        first.topics["t"].logs[1].leader = 2
        first.topics["t"].logs[2].leader = 0
        yield first, second


@pytest.fixture
async def client(pair: tuple[FakeBroker, FakeBroker]) -> AsyncIterator[Client]:
    async with flyq.connect(pair[0].address, request_timeout_ms=2000) as client:
        yield client


def ends(found: list[c.PartitionDescription]) -> list[tuple[int, int | None, int]]:
    return [(state.partition, state.leader, state.high_watermark) for state in found]


async def test_each_partition_is_described_by_its_leader(pair: tuple[FakeBroker, FakeBroker], client: Client) -> None:
    found = await client.admin.describe_partitions(["t"])
    assert ends(found) == [(0, 1, 0), (1, 2, 0), (2, None, -1)]


async def test_a_leader_that_does_not_respond(pair: tuple[FakeBroker, FakeBroker]) -> None:
    first, second = pair
    async with flyq.connect(first.address, request_timeout_ms=300) as client:
        await client._require_open_cluster().connection(1)
        await second.stop()
        assert ends(await client.admin.describe_partitions(["t"])) == [(0, 1, 0), (1, 2, -1), (2, None, -1)]
        with pytest.raises(e.BrokerUnreachable):
            await client.admin.describe_health()
        health = await client.admin.describe_health(raise_errors=False)
        assert health[1] == [] and len(health[2]) == 1
        assert {log.broker_id for log in await client.admin.describe_logs(["t"], raise_errors=False)} == {1}


async def test_a_strict_health_check_reports_a_failed_request(pair, client):
    first, second = pair
    first.script(apis.DESCRIBE_BROKER, *[e.NotAuthorized("denied")] * 2)
    second.script(apis.DESCRIBE_BROKER, *[e.NotAuthorized("not allowed")] * 2)
    assert await client.admin.describe_health(strict=True, raise_errors=False) == {1: ["denied"], 2: ["not allowed"]}
    with pytest.raises(e.NotAuthorized):
        await client.admin.describe_health(strict=True)


async def test_an_outdated_leader_response_has_lower_priority(
    pair: tuple[FakeBroker, FakeBroker], client: Client
) -> None:
    """A leader has been replaced but does not know it yet."""
    first, second = pair

    def stale(message: c.DescribePartitionsRequest, payload: memoryview) -> Any:
        state = c.PartitionDescription("t", first.topics["t"].topic_id, 0, 2, 0, 0, [1, 2], [1, 2], high_watermark=77)
        return c.DescribePartitionsResponse(5, [state]), ()

    second.always[apis.DESCRIBE_PARTITIONS.name] = stale
    [state] = [s for s in await client.admin.describe_partitions(["t"]) if s.partition == 0]
    assert len(second.seen(apis.DESCRIBE_PARTITIONS)) == 1
    assert (state.leader, state.high_watermark) == (1, 0)


async def test_elections(pair: tuple[FakeBroker, FakeBroker], client: Client) -> None:
    first, _ = pair

    def elect(message: c.ElectLeadersRequest, payload: memoryview) -> Any:
        results = [
            c.ElectionResult(topic_id=p.topic_id, partition=p.partition, leader=1, leader_epoch=4, changed=True)
            for p in message.partitions
        ]
        results[1] = c.ElectionResult(error=e.NotEnoughReplicas.code, message="broker 2 is fenced")
        return c.ElectLeadersResponse(results), ()

    first.always[apis.ELECT_LEADERS.name] = elect
    tps = [TopicPartition("t", n) for n in (0, 1)]
    found = await client.admin.elect_leaders(tps, raise_errors=False, validate_only=True)
    assert (found[tps[0]].leader, found[tps[0]].changed, found[tps[0]].error) == (1, True, None)
    assert isinstance(found[tps[1]].error, e.NotEnoughReplicas)
    assert first.seen(apis.ELECT_LEADERS)[0].validate_only is True
    with pytest.raises(e.NotEnoughReplicas, match="t-1: broker 2 is fenced"):
        await client.admin.elect_leaders(tps)
    with pytest.raises(e.UnknownPartition):
        await client.admin.elect_leaders([TopicPartition("t", 9)])


async def test_recovery_names_the_inspected_state_and_is_sent_once(
    pair: tuple[FakeBroker, FakeBroker], client: Client
) -> None:
    first, _ = pair
    first.script(apis.RECOVER_PARTITION, e.BrokerBusy())
    state = c.PartitionDescription("t", 7, 2, None, 4, 9, [1, 2], [])
    broker = c.BrokerDescription(2, "h", 1, incarnation=3)
    with pytest.raises(e.BrokerBusy):
        await client.admin.recover_partition(state, broker, "gone")
    [sent] = first.seen(apis.RECOVER_PARTITION)
    assert (sent.topic_id, sent.partition, sent.leader_epoch, sent.partition_epoch) == (7, 2, 4, 9)
    assert (sent.broker_id, sent.incarnation, sent.reason) == (2, 3, "gone")


async def test_configurations_of_the_cluster(pair: tuple[FakeBroker, FakeBroker], client: Client) -> None:
    first, _ = pair
    first.always[apis.ALTER_CONFIGS.name] = lambda message, _: (c.AlterConfigsResponse(message.set_configs), ())
    assert await client.admin.alter_cluster_configs({"retention.ms": 5}, ["x"], expected={"x": None}) == {
        "retention.ms": "5"
    }
    [sent] = first.seen(apis.ALTER_CONFIGS)
    assert (sent.remove_configs, sent.expected) == (["x"], {"x": None})


async def test_raft_state_is_requested_from_every_broker(pair: tuple[FakeBroker, FakeBroker]) -> None:
    first, second = pair
    response = c.DescribeRaftResponse(1, "leader", 3, 1, 10, 10)
    first.always[apis.DESCRIBE_RAFT.name] = lambda *_: (response, ())
    second.script(apis.DESCRIBE_RAFT, HANG)
    async with flyq.connect(first.address, request_timeout_ms=200) as client:
        found = await client.admin.describe_raft()
    assert found[1] == response
    assert isinstance(found[2], e.RequestTimedOut)


async def test_a_transfer_request_goes_to_the_leader(pair: tuple[FakeBroker, FakeBroker], client: Client) -> None:
    first, second = pair
    first.always[apis.TRANSFER_RAFT.name] = lambda *_: (c.TransferRaftResponse(1, 2), ())
    assert (await client.admin.transfer_raft(2)).leader == 2
    assert second.seen(apis.TRANSFER_RAFT) == []
    with pytest.raises(e.UnknownBroker, match="unknown broker 9; known brokers: 1, 2"):
        await client.admin.transfer_raft(9)
