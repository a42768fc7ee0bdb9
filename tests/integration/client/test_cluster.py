"""Reaching a cluster, staying connected to it, and administering it, against fake brokers."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

import flyq
from flyq import TopicPartition
from flyq.client.api import Client
from flyq.model import errors as e
from flyq.protocol import apis
from tests.support.clients.fake_broker import DROP, HANG, Events, FakeBroker
from tests.support.network.closed_port import reserve_port


@pytest.fixture
async def broker() -> AsyncIterator[FakeBroker]:
    async with FakeBroker() as fake:
        fake.add_topic("t", 3)
        yield fake


@pytest.fixture
async def client(broker: FakeBroker) -> AsyncIterator[Client]:
    async with flyq.connect(broker.address, retry_backoff_ms=1, retry_backoff_max_ms=20) as connected:
        yield connected


@pytest.fixture
def unused_address() -> str:
    """A loopback address with no listener."""
    return f"127.0.0.1:{reserve_port()}"


# -- reaching a cluster -----------------------------------------------------------------------------------


async def test_one_reachable_address_is_enough(broker: FakeBroker, unused_address: str) -> None:
    for bootstrap in (
        f"{unused_address},{broker.address}",
        [unused_address, broker.address],
        [broker.address, unused_address],
    ):
        async with flyq.connect(bootstrap) as client:
            assert (await client.admin.describe_cluster()).cluster_id == "fake"
    assert len(broker.connections) <= 1, "a broker has one connection"


async def test_unreachable_names_every_address_and_its_error(unused_address: str) -> None:
    async with FakeBroker() as http, FakeBroker() as silent:
        http.handshake = b"HTTP/1.1 404 Not Found\r\n\r\n"
        silent.script(apis.API_VERSIONS, HANG)
        with pytest.raises(e.BrokerUnreachable) as caught:
            async with flyq.connect([unused_address, http.address, silent.address], connect_timeout_ms=100):
                pass
    message = caught.value.message
    assert unused_address in message and "refused" in message.lower()
    assert http.address in message and "404" in message
    assert silent.address in message and "0.1 s" in message
    assert len(caught.value.details["tried"]) == 3 and "certificate_rejected" not in caught.value.details


async def test_an_older_broker_is_distinguished_from_a_broken_one(broker: FakeBroker) -> None:
    broker.version = "0.10.0"
    with pytest.raises(e.UnsupportedVersion, match=r"runs FlyQ 0\.10\.0; this client needs"):
        async with flyq.connect(broker.address):
            pass


async def test_a_broker_of_another_cluster_is_never_used(broker: FakeBroker) -> None:
    events = Events()
    async with flyq.connect(broker.address, retry_backoff_ms=1, request_timeout_ms=300, on_state=events) as client:
        port = broker.port
        await broker.stop()
        async with FakeBroker(cluster_id="other") as other:
            await other.stop()
            await other.listen(port)
            with pytest.raises(e.BrokerUnreachable, match="belongs to cluster other"):
                await client.admin.describe_cluster()
            await other.stop()


async def test_an_advertised_address_of_another_broker_is_noticed(broker: FakeBroker, client: Client) -> None:
    second = FakeBroker(2, same_cluster_as=broker)
    second.port = broker.port
    broker.index += 1
    await client._require_open_cluster().refresh([])
    with pytest.raises(e.BrokerUnreachable, match="advertised as broker 2, but broker 1 responded"):
        await client._require_open_cluster().connection(2)


async def test_connecting_is_single_flight(broker: FakeBroker) -> None:
    events = Events()
    async with flyq.connect(broker.address, retry_backoff_ms=1, on_state=events) as client:
        broker.drop_connections()
        await events.wait_for("disconnected")
        cluster = client._require_open_cluster()
        before = len(broker.seen(apis.API_VERSIONS))
        found = await asyncio.gather(*(cluster.connection(1) for _ in range(20)))
        assert len(set(map(id, found))) == 1 and len(broker.seen(apis.API_VERSIONS)) == before + 1


async def test_refreshing_is_single_flight_and_newer_than_the_request(broker: FakeBroker, client: Client) -> None:
    cluster = client._require_open_cluster()
    before = len(broker.seen(apis.METADATA))
    await asyncio.gather(*(cluster.refresh([f"topic-{i}"]) for i in range(20)))
    requests = broker.seen(apis.METADATA)[before:]
    assert len(requests) <= 2 and {name for r in requests for name in r.topics} == {f"topic-{i}" for i in range(20)}
    before = len(broker.seen(apis.METADATA))
    first = cluster.refresh_soon(["a"])
    await broker.until(lambda: len(broker.seen(apis.METADATA)) > before)
    second = cluster.refresh_soon(["b"])
    assert second is not first
    await asyncio.gather(first, second)
    assert [r.topics for r in broker.seen(apis.METADATA)[before:]] == [["a"], ["b"]]


async def test_a_stale_broker_is_skipped(broker: FakeBroker, client: Client) -> None:
    """C1: metadata never goes back; another broker is queried instead."""
    async with FakeBroker(2, same_cluster_as=broker) as second:
        broker.index = second.index = 20
        cluster = client._require_open_cluster()
        await cluster.refresh(["t"])
        await cluster.connection(2)
        second.index, broker.index = 5, 30
        for _ in range(10):
            await cluster.refresh(["t"])
            assert cluster.cache.index == 30
        broker.index = 6
        with pytest.raises(e.NotReady, match="older than the cached index 30"):
            await cluster.refresh(["t"])
        assert cluster.cache.index == 30


async def test_a_client_is_started_once_and_ends(broker: FakeBroker) -> None:
    client = flyq.connect(broker.address)
    with pytest.raises(e.UsageError, match="not started"):
        client.producer()
    async with client:
        with pytest.raises(e.UsageError):
            await client.start()
        admin = client.admin
    with pytest.raises(e.ClientClosed):
        await admin.list_topics()
    with pytest.raises(e.ClientClosed):
        _ = client.admin
    await client.aclose()


async def test_closing_leaves_no_task_behind(broker: FakeBroker) -> None:
    before = asyncio.all_tasks()
    async with (
        flyq.connect(broker.address) as client,
        client.producer() as producer,
        client.consumer("t", auto_offset_reset="earliest") as consumer,
    ):
        await producer.send_and_wait("t", b"v")
        await consumer.getone()
    left = {task for task in asyncio.all_tasks() - before if task.get_name().startswith("flyq")}
    assert not left


async def test_a_hook_sees_connects_and_disconnects(broker: FakeBroker) -> None:
    events = Events()
    async with flyq.connect(broker.address, on_state=events):
        broker.drop_connections()
        await events.wait_for("disconnected")
    assert [ev.kind for ev in events.all] == ["connected", "disconnected", "closed"]


# -- administering ----------------------------------------------------------------------------------------


async def test_topics(broker: FakeBroker, client: Client) -> None:
    admin = client.admin
    made = await admin.create_topics(
        {"orders": {"num_partitions": 6, "replication_factor": 1, "configs": {"retention.ms": 5, "x": True}}, "b": None}
    )
    assert [(o.name, o.partitions, o.error) for o in made.values()] == [("orders", 6, None), ("b", 1, None)]
    new = broker.seen(apis.CREATE_TOPICS)[0].topics[0]
    assert (new.partitions, new.replication_factor, new.configs) == (6, 1, {"retention.ms": "5", "x": "true"})
    assert [t.name for t in await admin.list_topics()] == ["b", "orders", "t"]
    with pytest.raises(e.TopicExists):
        await admin.create_topics(["orders"])
    both = await admin.create_topics(["orders", "c"], raise_errors=False)
    assert isinstance(both["orders"].error, e.TopicExists) and both["c"].error is None
    await admin.create_partitions("b", 4)
    await admin.alter_configs("b", {"retention.ms": "7d"}, remove=["x"])
    change = broker.seen(apis.ALTER_TOPICS)[1].topics[0]
    assert (change.set_configs, change.remove_configs, change.partitions) == ({"retention.ms": "7d"}, ["x"], 0)
    described = await admin.describe_topics(["b"])
    assert len(described["b"].partitions) == 4 and described["b"].configs["retention.ms"].origin == "topic"
    await admin.delete_topics(["b"])
    with pytest.raises(e.UnknownTopic):
        await admin.delete_topics(["b"])
    with pytest.raises(e.UnknownTopic):
        await admin.describe_topics(["b"])
    assert (await admin.describe_topics(["b"], raise_errors=False))["b"].error == e.UnknownTopic.code


async def test_long_lists_are_paginated(broker: FakeBroker, client: Client) -> None:
    for i in range(250):
        broker.add_topic(f"many-{i:03}")
    names = [t.name for t in await client.admin.list_topics()]
    assert names == sorted(broker.topics) and len(names) == 251
    logs = await client.admin.describe_logs(["t"])
    assert [(log.broker_id, log.log.partition) for log in logs] == [(1, 0), (1, 1), (1, 2)]


async def test_cluster_and_partitions(broker: FakeBroker, client: Client) -> None:
    cluster = await client.admin.describe_cluster()
    addresses = [f"{b.host}:{b.port}" for b in cluster.brokers]
    assert (cluster.cluster_id, cluster.controller, addresses) == ("fake", 1, [broker.address])
    t0, t1 = TopicPartition("t", 0), TopicPartition("t", 1)
    async with client.producer() as producer:
        await producer.send_many("t", [b"v"] * 10, partition=0)
    found = await client.admin.list_offsets({t0: "latest", t1: "earliest"})
    assert (found[t0].offset, found[t1].offset) == (10, 0)
    assert await client.admin.delete_records({t0: 4, t1: -1}) == {t0: 4, t1: 0}
    with pytest.raises(e.OffsetOutOfRange, match="t-0"):
        await client.admin.delete_records({t0: 99})
    with pytest.raises(e.UsageError, match="latest"):
        await client.admin.list_offsets({t0: "lastest"})


@pytest.mark.parametrize(
    "topics",
    [{"a": {"partitions": 5}}, {"a": {"num_partitions": "5"}}, "orders"],
    ids=["unknown key", "no number", "text"],
)
async def test_wrong_arguments_get_clear_errors(client: Client, topics: Any) -> None:
    with pytest.raises(e.UsageError):
        await client.admin.create_topics(topics)


async def test_reads_are_retried_and_changes_are_not(broker: FakeBroker, client: Client) -> None:
    broker.script(apis.DESCRIBE_TOPICS, DROP, e.BrokerBusy())
    assert list(await client.admin.describe_topics(["t"])) == ["t"]
    broker.script(apis.CREATE_TOPICS, DROP)
    with pytest.raises(e.ConnectionLost):
        await client.admin.create_topics(["x"])
    assert "x" not in broker.topics


async def test_partition_requests_go_to_their_leaders(broker: FakeBroker, client: Client) -> None:
    async with FakeBroker(2, same_cluster_as=broker) as second:
        broker.index = second.index = 20
        broker.topics["t"].logs[1].leader = 2
        tps = {TopicPartition("t", i): "latest" for i in range(3)}
        assert len(await client.admin.list_offsets(tps)) == 3
        assert {q.partition for r in second.seen(apis.LIST_OFFSETS) for q in r.partitions} == {1}
        log = broker.topics["t"].logs[0]
        log.leader, log.leader_epoch = 2, 5
        broker.index = second.index = 21
        assert len(await client.admin.list_offsets(tps)) == 3, "a leader that moved is found"


async def test_a_silent_broker_is_a_timeout_not_a_hang(broker: FakeBroker) -> None:
    broker.always[apis.DESCRIBE_TOPICS.name] = lambda *_: None
    async with flyq.connect(broker.address, request_timeout_ms=100) as client:
        with pytest.raises(e.RequestTimedOut, match="describe_topics"):
            await client.admin.describe_topics(["t"])
