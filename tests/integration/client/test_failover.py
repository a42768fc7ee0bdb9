"""A client fails over when the leaders in a three-broker cluster are killed, paused or isolated.

No record is lost, duplicated or reordered, and the client does not keep waiting for an unreachable broker.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import AsyncIterator, Iterable
from random import Random
from typing import Any

import pytest

import flyq
from flyq import TopicPartition
from flyq.client.api import Client
from flyq.client.producer.batch import Delivery
from flyq.model import errors as e
from flyq.model.errors import FlyqError
from flyq.model.messages import core as m
from flyq.model.messages.core import error_fields
from flyq.protocol import apis
from tests.support.clients.fake_broker import DROP, DROP_AFTER, HANG, Events
from tests.support.clients.fake_cluster import FakeCluster, is_unknown
from tests.support.seed import FIRST
from tests.support.timeouts import HANG_SECONDS, LONG_MS, LONG_SECONDS
from tests.support.waiting import until

SETTINGS: dict[str, Any] = {"retry_backoff_ms": 5, "retry_backoff_max_ms": 50, "request_timeout_ms": 400}
"""Silence begins to mean something after 0.2 s."""


@pytest.fixture
async def cluster() -> AsyncIterator[FakeCluster]:
    async with FakeCluster() as made:
        made.add_topic("t", 3)
        yield made


@pytest.fixture
async def client(cluster: FakeCluster) -> AsyncIterator[Client]:
    async with flyq.connect(cluster.bootstrap, **SETTINGS) as connected:
        yield connected


async def read_all(client: Client, counts: dict[int, int], seconds: float = 10.0) -> dict[int, list[bytes]]:
    """The records of each partition of `t`, until there are as many as expected."""
    found: dict[int, list[bytes]] = {n: [] for n in counts}
    async with client.consumer("t", auto_offset_reset="earliest", fetch_max_wait_ms=50) as consumer:
        async with asyncio.timeout(seconds):
            while any(len(found[n]) < count for n, count in counts.items()):
                for tp, records in (await consumer.getmany(timeout_ms=100)).items():
                    assert [r.offset for r in records] == list(
                        range(len(found[tp.partition]), len(found[tp.partition]) + len(records))
                    )
                    found[tp.partition] += [r.value or b"" for r in records]
    return found


# -- one failure at a time --------------------------------------------------------------------------------


async def test_the_client_goes_to_leaders_itself(cluster: FakeCluster, client: Client) -> None:
    async with client.producer() as producer:
        for n in range(3):
            await producer.send_and_wait("t", b"v", partition=n)
    for broker_id, broker in cluster.brokers.items():
        assert [p.partition for r in broker.seen(apis.PRODUCE) for p in r.partitions] == [broker_id - 1]
        assert all(not hello.forward for hello in broker.seen(apis.API_VERSIONS))


async def test_a_paused_leader_that_had_the_newest_metadata(cluster: FakeCluster) -> None:
    cluster.brokers[1].index += 1
    events = Events()
    client = flyq.connect(cluster.brokers[1].address, request_timeout_ms=LONG_MS, on_state=events)
    async with client, client.producer(delivery_timeout_ms=2 * LONG_MS) as producer:
        await producer.send_and_wait("t", b"before", partition=0)
        others = {broker: len(broker.seen(apis.METADATA)) for broker in (cluster.brokers[2], cluster.brokers[3])}
        cluster.pause(1)
        delivery = await producer.send("t", b"after", partition=0)
        for broker, count in others.items():
            await broker.until(lambda broker=broker, count=count: len(broker.seen(apis.METADATA)) > count + 1)
        assert not events.of("metadata_failed"), "the others are asked again before the paused broker times out"
        cluster.fail_over(1)
        assert (await delivery).offset == 1


async def test_a_broker_that_timed_out_is_chosen_last(cluster: FakeCluster, client: Client) -> None:
    brokers, everyone = client._cluster, frozenset(cluster.brokers)
    for broker_id in everyone:
        await brokers.connection(broker_id)
    frozen = await brokers.any_connection(everyone)
    cluster.pause(frozen.hello.broker_id)
    with pytest.raises(e.RequestTimedOut):
        await brokers.request(frozen, apis.METADATA, m.MetadataRequest(), m.MetadataResponse)
    assert frozen not in [await brokers.any_connection(everyone) for _ in range(20)]


async def test_a_killed_leader(cluster: FakeCluster) -> None:
    settings = {**SETTINGS, "request_timeout_ms": LONG_MS}  # nothing here should wait for a response that never comes
    async with flyq.connect(cluster.bootstrap, **settings) as client, client.producer() as producer:
        await producer.send_and_wait("t", b"0", partition=0)
        await cluster.kill(1)
        sent = [await producer.send("t", b"%d" % n, partition=0) for n in range(1, 20)]
        await asyncio.sleep(0.1)  # refused all the time
        cluster.fail_over(1)
        moved = time.monotonic()
        assert [(await d).offset for d in sent] == list(range(1, 20))
        assert time.monotonic() - moved < HANG_SECONDS, "it goes on as soon as there is another leader"
    assert cluster.values(0) == [b"%d" % n for n in range(20)]


async def test_the_epoch_never_falls(cluster: FakeCluster, client: Client) -> None:
    """C1: a broker that is behind names the old leader; it is not believed."""
    cache = client._require_open_cluster().cache
    async with client.producer() as producer:
        await producer.send_and_wait("t", b"a", partition=0)
        cluster.cut(3)
        cluster.lead(0, 2)
        await producer.send_and_wait("t", b"b", partition=0)
        for _ in range(10):
            await client._require_open_cluster().refresh(["t"])
            assert cache.leader("t", 0) == (2, 2)
        await producer.send_and_wait("t", b"c", partition=0)
    assert cluster.values(0) == [b"a", b"b", b"c"]


async def test_a_hint_is_followed_at_once(cluster: FakeCluster) -> None:
    """Also to a broker that metadata did not name yet."""
    async with flyq.connect(
        cluster.brokers[1].address, retry_backoff_ms=LONG_MS, retry_backoff_max_ms=LONG_MS
    ) as client:
        cache = client._require_open_cluster().cache
        async with client.producer() as producer:
            await producer.send_and_wait("t", b"a", partition=0)
            cache.brokers = {1: cache.brokers[1]}
            cluster.lead(0, 3)
            await asyncio.wait_for(producer.send_and_wait("t", b"b", partition=0), HANG_SECONDS)
            assert cache.leader("t", 0) == (3, 2)
    assert len(cluster.brokers[3].seen(apis.PRODUCE)) == 1


@pytest.mark.parametrize("how", ["pause", "cut"])
async def test_a_silent_leader_is_not_waited_for(cluster: FakeCluster, how: str) -> None:
    """Its request is given up as soon as another broker says that it leads no more, long before its own timeout."""
    settings = SETTINGS | {"request_timeout_ms": 60_000}
    async with flyq.connect(cluster.bootstrap, **settings) as client, client.producer() as producer:
        client._require_open_cluster().watch.suspect_seconds = 0.1
        client._require_open_cluster()._selector.hedge_delay = 0.05
        await producer.send_and_wait("t", b"a", partition=0)
        getattr(cluster, how)(1)
        sent = await producer.send("t", b"b", partition=0)
        await asyncio.sleep(0.15)
        cluster.fail_over(1)
        assert (await asyncio.wait_for(sent, 5)).offset == 1
        cluster.resume(1) if how == "pause" else cluster.heal(1)
        await asyncio.sleep(0.05)  # the old leader serves what it has
        assert (await producer.send_and_wait("t", b"c", partition=0)).offset == 2
    assert cluster.values(0) == [b"a", b"b", b"c"]


async def test_requests_queued_behind_one_without_a_response_are_released(cluster: FakeCluster) -> None:
    """It waited for the request's timeout, though another broker led by then: also a topic never requested."""
    cluster.add_topic("behind", 3)
    settings = SETTINGS | {"request_timeout_ms": 60_000}
    async with flyq.connect(cluster.bootstrap, **settings) as client, client.producer(max_in_flight=1) as producer:
        client._require_open_cluster().watch.suspect_seconds = 0.1
        for topic in ("t", "behind"):
            await producer.send_and_wait(topic, b"a", partition=0)
        cluster.brokers[1].always[apis.PRODUCE.name] = HANG
        first = await producer.send("t", b"b", partition=0)
        await cluster.brokers[1].until(lambda: len(cluster.brokers[1].seen(apis.PRODUCE)) == 3)
        behind = await producer.send("behind", b"b", partition=0)
        connection = client._require_open_cluster().ready_connection(1)
        assert connection is not None
        await connection.start_call(apis.METADATA, m.MetadataRequest([]))  # it responds, so the client stays with it
        cluster.fail_over(1)
        async with asyncio.timeout(5):
            assert [(await first).offset, (await behind).offset] == [1, 1]


async def test_a_connection_that_is_not_accepted_is_not_waited_for(cluster: FakeCluster) -> None:
    """SIGSTOP before anything is connected: the kernel accepts the connection, but no hello follows."""
    settings = SETTINGS | {"request_timeout_ms": 60_000, "connect_timeout_ms": 60_000}
    async with flyq.connect([cluster.brokers[2].address], **settings) as client, client.producer() as producer:
        client._require_open_cluster().watch.suspect_seconds = 0.1
        await client._require_open_cluster().topic("t")
        cluster.pause(1)
        sent = await producer.send("t", b"a", partition=0)
        await asyncio.sleep(0.15)
        cluster.fail_over(1)
        assert (await asyncio.wait_for(sent, 5)).offset == 0


async def test_a_consumer_leaves_a_silent_leader(cluster: FakeCluster) -> None:
    settings = SETTINGS | {"request_timeout_ms": 60_000}
    async with flyq.connect(cluster.bootstrap, **settings) as client, client.producer() as producer:
        watch = client._require_open_cluster().watch
        watch.suspect_seconds = 0.1
        client._require_open_cluster()._selector.hedge_delay = 0.05
        tp = TopicPartition("t", 0)
        async with client.consumer(partitions=[tp], auto_offset_reset="earliest", fetch_max_wait_ms=50) as consumer:
            await producer.send_and_wait("t", b"a", partition=0)
            assert (await consumer.getone()).value == b"a"
            cluster.pause(1)
            cluster.fail_over(1)
            await asyncio.wait_for(producer.send_and_wait("t", b"b", partition=0), 5)
            assert (await asyncio.wait_for(consumer.getone(), 5)).value == b"b"


async def test_a_leader_without_lease_makes_the_consumer_query_other_brokers(cluster: FakeCluster) -> None:
    """L9: an isolated leader serves fetches from its stale log, and reports that it has no lease."""
    async with flyq.connect(cluster.bootstrap, **SETTINGS) as client, client.producer() as producer:
        tp = TopicPartition("t", 0)
        async with client.consumer(partitions=[tp], auto_offset_reset="earliest", fetch_max_wait_ms=20) as consumer:
            await producer.send_and_wait("t", b"a", partition=0)
            assert (await consumer.getone()).value == b"a"
            cluster.cut(1)
            cluster.fail_over(1)
            leader = cluster.log(0).leader
            async with flyq.connect(cluster.brokers[leader].address, **SETTINGS) as other, other.producer() as second:
                await second.send_and_wait("t", b"b", partition=0)
            assert (await asyncio.wait_for(consumer.getone(), 5)).value == b"b"
            assert consumer.high_watermark(tp) == 2


async def test_offsets_are_requested_from_the_next_leader(cluster: FakeCluster, client: Client) -> None:
    tps = {TopicPartition("t", n): "latest" for n in range(3)}
    assert len(await client.admin.list_offsets(tps)) == 3
    cluster.pause(1)
    lookup = asyncio.create_task(client.admin.list_offsets(tps))
    await asyncio.sleep(0.05)
    cluster.fail_over(1)
    assert {result.offset for result in (await asyncio.wait_for(lookup, 5)).values()} == {0}


@pytest.mark.parametrize("how", ["kill", "pause"])
async def test_metadata_requests_move_away_from_a_dead_broker(cluster: FakeCluster, how: str) -> None:
    """Whichever it is that the client is connected to, it queries the others in turn."""
    async with flyq.connect(cluster.bootstrap, **SETTINGS) as client:
        inner = client._require_open_cluster()
        for broker_id in cluster.brokers:
            await inner.connection(broker_id)
        if how == "kill":
            await cluster.kill(1)
            await cluster.kill(2)
        else:
            cluster.pause(1)
            cluster.pause(2)
        for n in range(5):
            cluster.lead(0, 3)
            await asyncio.wait_for(inner.refresh(["t"]), HANG_SECONDS)
            assert inner.cache.leader("t", 0) == (3, 2 + n)
        assert (await asyncio.wait_for(client.admin.describe_cluster(), HANG_SECONDS)).cluster_id == "fake"


async def test_a_new_producer_gets_its_id_from_a_broker_that_responds(cluster: FakeCluster, client: Client) -> None:
    for broker_id in cluster.brokers:
        await client._require_open_cluster().connection(broker_id)
    cluster.brokers[1].script(apis.INIT_PRODUCER_ID, HANG)
    cluster.brokers[2].script(apis.INIT_PRODUCER_ID, HANG)
    async with client.producer() as producer:
        await asyncio.wait_for(producer.send_and_wait("t", b"a", partition=2), HANG_SECONDS)
    assert cluster.values(2) == [b"a"]


async def test_a_change_goes_to_another_broker_when_the_controller_is_gone(cluster: FakeCluster) -> None:
    events = Events()
    async with flyq.connect(cluster.brokers[1].address, **SETTINGS, on_state=events) as client:
        await cluster.kill(1)
        await events.wait_for("disconnected")
        await client.admin.create_topics(["new"])
        assert "new" in cluster.topics


@pytest.mark.parametrize("error", [e.NotReady, e.BrokerShuttingDown, e.BrokerBusy])
async def test_a_change_goes_to_another_broker_when_the_controller_takes_no_requests(
    cluster: FakeCluster, error: type[FlyqError]
) -> None:
    """The Raft leader is starting or stopping: it responds to the hello with an error."""
    async with flyq.connect(cluster.brokers[2].address, **SETTINGS) as client:
        cluster.brokers[1].script(apis.API_VERSIONS, *[error("not now")] * 5)
        await client.admin.create_topics(["new"])
        assert "new" in cluster.topics
        assert not cluster.brokers[1].seen(apis.CREATE_TOPICS)


async def test_a_missing_leader_error_names_the_reason(cluster: FakeCluster) -> None:
    async with flyq.connect(cluster.bootstrap, **SETTINGS) as client:
        cluster.lead(0, 0)
        async with client.producer(delivery_timeout_ms=300) as producer:
            with pytest.raises(e.DeliveryTimeout, match="t-0 has no leader: no replica is eligible") as caught:
                await producer.send_and_wait("t", b"a", partition=0)
            assert caught.value.details["outcome"] == "not written"


@pytest.mark.parametrize(
    "error",
    [e.LeaseExpired, e.NotEnoughReplicas, e.NotReady, e.NotAvailable, e.PartitionOffline, e.BrokerShuttingDown,
     e.StorageFull],
)  # fmt: skip
async def test_transient_errors_are_retried(cluster: FakeCluster, client: Client, error: type[FlyqError]) -> None:
    tp = TopicPartition("t", 0)
    cluster.brokers[1].script(apis.PRODUCE, error(), error(), error())
    async with client.producer() as producer:
        assert (await producer.send_and_wait("t", b"a", partition=0)).offset == 0
    cluster.brokers[1].script(apis.FETCH, error(), error())
    cluster.brokers[1].script(apis.LIST_OFFSETS, error(), error())
    async with client.consumer(partitions=[tp], auto_offset_reset="earliest") as consumer:
        assert (await asyncio.wait_for(consumer.getone(), 5)).value == b"a"
    assert cluster.values(0) == [b"a"]


async def test_a_timeout_reports_the_last_transient_error(cluster: FakeCluster) -> None:
    """The time is over between two attempts: during one the outcome would be unknown."""
    settings = {**SETTINGS, "retry_backoff_ms": 60_000, "retry_backoff_max_ms": 60_000}
    cluster.brokers[1].always[apis.PRODUCE.name] = lambda *_: _raise(e.NotEnoughReplicas("1 of 2 are in sync"))
    async with (
        flyq.connect(cluster.bootstrap, **settings) as client,
        client.producer(delivery_timeout_ms=1000) as producer,
    ):
        with pytest.raises(e.DeliveryTimeout, match="1 of 2 are in sync") as caught:
            await producer.send_and_wait("t", b"a", partition=0)
    assert caught.value.details["outcome"] == "not written"


def _raise(error: FlyqError) -> Any:
    raise error


@pytest.mark.parametrize(("acks", "idempotent", "copies"), [("all", True, 1), ("all", False, 2), (1, False, 2)])
async def test_a_response_lost_in_a_failover(cluster: FakeCluster, acks: Any, idempotent: bool, copies: int) -> None:
    """P5: written once with sequence numbers; without them perhaps twice, which is reported."""
    events = Events()
    async with (
        flyq.connect(cluster.bootstrap, **SETTINGS, on_state=events) as client,
        client.producer(acks=acks, enable_idempotence=idempotent) as producer,
    ):
        await producer.send_and_wait("t", b"a", partition=0)
        cluster.brokers[1].script(apis.PRODUCE, DROP_AFTER)
        sent = await producer.send("t", b"b", partition=0)
        await cluster.brokers[1].until(lambda: len(cluster.log(0).batches) == 2)
        await cluster.kill(1)
        cluster.fail_over(1)
        await asyncio.wait_for(sent, 5)
    assert cluster.values(0) == [b"a"] + [b"b"] * copies
    assert len(events.of("possible_duplicate")) == copies - 1


async def test_a_send_abandoned_without_a_response_is_reported(cluster: FakeCluster) -> None:
    """P5: the outcome is unknown, the client says so, and what comes later is not stopped by it."""
    events = Events()
    async with (
        flyq.connect(cluster.bootstrap, **SETTINGS, on_state=events) as client,
        client.producer(delivery_timeout_ms=300) as producer,
    ):
        await producer.send_and_wait("t", b"a", partition=0)
        cluster.brokers[1].script(apis.PRODUCE, DROP_AFTER)
        sent = await producer.send("t", b"b", partition=0)
        await cluster.brokers[1].until(lambda: len(cluster.log(0).batches) == 2)
        await cluster.kill(1)
        with pytest.raises(e.DeliveryTimeout) as caught:
            await asyncio.wait_for(sent, 5)
        assert is_unknown(caught.value)
        (event,) = events.of("possible_duplicate")
        assert (event.facts["topic"], event.facts["partition"], event.facts["records"]) == ("t", 0, 1)
        cluster.fail_over(1)
        await producer.send_and_wait("t", b"c", partition=0)
    assert cluster.values(0) == [b"a", b"b", b"c"]


async def test_acks_0_is_never_retried(cluster: FakeCluster) -> None:
    """acks=0: a leader that is gone takes along what was on its way; nothing comes twice."""
    async with flyq.connect(cluster.bootstrap, **SETTINGS) as client, client.producer(acks=0) as producer:
        await producer.send_and_wait("t", b"a", partition=0)
        await cluster.brokers[1].until(lambda: cluster.log(0).end == 1)
        cluster.brokers[1].script(apis.PRODUCE, DROP_AFTER, DROP)
        await producer.send_and_wait("t", b"b", partition=0)
        await cluster.brokers[1].until(lambda: cluster.log(0).end == 2)
        await cluster.kill(1)
        cluster.fail_over(1)
        leader = cluster.brokers[cluster.log(0).leader]
        for n in range(200):
            with contextlib.suppress(FlyqError):  # reported by the socket, if at all
                await producer.send_and_wait("t", b"%d" % n, partition=0)
            if leader.seen(apis.PRODUCE):
                break
        await leader.until(lambda: cluster.log(0).end > 2)
    values = cluster.values(0)
    assert values[:2] == [b"a", b"b"] and len(set(values)) == len(values)


async def test_a_new_producer_does_not_know_what_an_old_one_sent(cluster: FakeCluster, client: Client) -> None:
    for _ in range(2):
        async with client.producer() as producer:
            await producer.send_and_wait("t", b"a", partition=0)
    assert cluster.values(0) == [b"a", b"a"]


async def test_reconnecting_logs_at_most_one_warning(cluster: FakeCluster, caplog: pytest.LogCaptureFixture) -> None:
    """One line when a broker is gone, however often it is tried."""
    with caplog.at_level(logging.WARNING):
        async with flyq.connect(cluster.bootstrap, **SETTINGS) as client, client.producer() as producer:
            await producer.send_and_wait("t", b"a", partition=0)
            await cluster.kill(1)
            sent = await producer.send("t", b"b", partition=0)
            await until(lambda: client.events.counts["unreachable"] > 10)
            await cluster.restart(1)
            await asyncio.wait_for(sent, 5)
    lines = [record.getMessage() for record in caplog.records]
    assert len(lines) <= 1, lines


async def test_damage_found_by_a_broker_is_skipped(cluster: FakeCluster, client: Client) -> None:
    """The broker says where its log can be read again."""
    async with client.producer() as producer:
        for n in range(10):
            await producer.send_and_wait("t", b"%d" % n, partition=0)
    tp = TopicPartition("t", 0)
    broker, log = cluster.brokers[1], cluster.log(0)

    def fetch(message: m.FetchRequest, payload: memoryview) -> Any:
        offset = message.partitions[0].offset
        if 3 <= offset < 6:
            damage = error_fields(e.CorruptLog("segment 0 is damaged", {"offset": 3, "next": 6}))
            return m.FetchResponse([m.FetchResult(**damage)]), ()
        data = log.read(offset, 1)
        return m.FetchResponse([m.FetchResult(size=len(data), high_watermark=10, log_start_offset=0)]), [data]

    broker.always[apis.FETCH.name] = fetch
    async with client.consumer(partitions=[tp], auto_offset_reset="earliest", fetch_max_wait_ms=0) as consumer:
        assert [(await consumer.getone()).offset for _ in range(3)] == [0, 1, 2]
        with pytest.raises(e.CorruptLog):
            await asyncio.wait_for(consumer.getone(), 5)
        assert consumer.skip_corrupt() == {tp: 6}
        assert (await consumer.getone()).offset == 6


async def test_without_acknowledgements_the_wrong_leader_is_noticed(cluster: FakeCluster, client: Client) -> None:
    """acks=0 has no response; a rejection shows that the leader has moved, long before metadata is old."""
    async with client.producer(acks=0) as producer:
        await producer.send_and_wait("t", b"a", partition=0)
        await cluster.brokers[1].until(lambda: cluster.log(0).end == 1)
        cluster.lead(0, 2)
        await producer.send_and_wait("t", b"lost", partition=0)
        cache = client._require_open_cluster().cache
        async with asyncio.timeout(5):
            while cache.leader("t", 0) != (2, 2):
                await client._require_open_cluster().refresh(())  # of no topic: it only takes its turn
        await producer.send_and_wait("t", b"b", partition=0)
        await cluster.brokers[2].until(lambda: cluster.log(0).end == 2)
    assert cluster.values(0) == [b"a", b"b"]


# -- max.message.bytes --------------------------------------------------------------------------------------


@pytest.mark.parametrize("how", ["send_and_wait", "send_many", "send_nowait"])
async def test_a_limit_that_was_raised_is_seen(cluster: FakeCluster, client: Client, how: str) -> None:
    topic = cluster.topics["t"]
    topic.max_message_bytes = 2_000
    large = b"x" * 5_000
    async with client.producer() as producer:
        await producer.send_and_wait("t", b"small", partition=0)
        topic.max_message_bytes = 10_000
        if how == "send_many":
            assert [getattr(r, "offset", r) for r in await producer.send_many("t", [large], partition=0)] == [1]
        elif how == "send_and_wait":
            assert (await producer.send_and_wait("t", large, partition=0)).offset == 1
        else:
            with pytest.raises(e.RecordTooLarge):
                producer.send_nowait("t", large, partition=0)
            await client._require_open_cluster().refresh(())
            assert (await producer.send_nowait("t", large, partition=0)).offset == 1


async def test_an_unchanged_limit_is_refreshed_once_a_second(cluster: FakeCluster, client: Client) -> None:
    cluster.topics["t"].max_message_bytes = 2_000
    async with client.producer() as producer:
        await producer.send_and_wait("t", b"small", partition=0)
        before = sum(len(b.seen(apis.METADATA)) for b in cluster.brokers.values())
        for _ in range(50):
            with pytest.raises(e.RecordTooLarge):
                await producer.send("t", b"x" * 5_000, partition=0)
        assert sum(len(b.seen(apis.METADATA)) for b in cluster.brokers.values()) - before <= 2


# -- anything at once -------------------------------------------------------------------------------------


class Storm:
    """A producer, a consumer, and a schedule of failures drawn from a seed."""

    def __init__(self, seed: int) -> None:
        self.rng = Random(seed)
        self.cluster = FakeCluster(seed=seed)
        self.events = Events()
        self.sent: dict[int, list[tuple[bytes, Delivery]]] = {n: [] for n in range(3)}
        self.read: dict[int, list[bytes]] = {n: [] for n in range(3)}
        self.started = asyncio.Event()
        self.stopping = False

    async def run(self, rounds: int) -> None:
        async with self.cluster as cluster:
            cluster.add_topic("t", 3)
            settings = SETTINGS | {"on_state": self.events, "connect_timeout_ms": 500}
            async with flyq.connect(cluster.bootstrap, **settings) as client:
                consuming = asyncio.create_task(self.consume(client))
                await self.started.wait()
                delivery_timeout = self.rng.choice((600, 30_000))
                async with client.producer(
                    linger_ms=self.rng.choice((0, 5)), delivery_timeout_ms=delivery_timeout, batch_size=1024
                ) as producer:
                    producing = asyncio.create_task(self.produce(producer))
                    for _ in range(rounds):
                        await self.trouble()
                    while self.count_delivered() <= 20:  # a busy machine needs more rounds
                        await self.clear_faults()
                        await self.trouble()
                    await self.clear_faults()
                    self.stopping = True
                    await producing
                    with contextlib.suppress(e.DeliveryFailed):  # `check` verifies each record's outcome
                        await producer.flush(20_000)
                await self.check(consuming)

    def count_delivered(self) -> int:
        return sum(each.done and not each.exception() for sent in self.sent.values() for _, each in sent)

    async def produce(self, producer: Any) -> None:
        number = 0
        while not self.stopping:
            for _ in range(self.rng.randrange(5)):
                partition = self.rng.randrange(3)
                value = b"%d" % number
                number += 1
                self.sent[partition].append((value, await producer.send("t", value, partition=partition)))
            await asyncio.sleep(self.rng.choice((0, 0.001, 0.01)))

    async def consume(self, client: Client) -> None:
        async with contextlib.AsyncExitStack() as stack:
            while not self.started.is_set():
                # The storm's timeouts are so short that a busy machine can exceed them before the first fault.
                with contextlib.suppress(e.RequestTimedOut):
                    consumer = client.consumer("t", auto_offset_reset="earliest", fetch_max_wait_ms=20)
                    await stack.enter_async_context(consumer)
                    self.started.set()
            async for record in consumer:
                got = self.read[record.partition]
                assert record.offset == len(got), "contiguous across leaders (I14)"
                got.append(record.value or b"")

    async def trouble(self) -> None:
        """Something breaks, the others take over, it comes back: in any order, and without waiting for each other."""
        cluster, rng = self.cluster, self.rng
        broker = rng.choice(list(cluster.brokers))
        state = cluster.brokers[broker]
        cluster.drop_produce_connections(rng.choice((0.0, 0.0, 0.2)))
        fault = rng.choice(("kill", "pause", "cut", "move", "nothing"))
        if state.stale is not None or not state.is_up:
            await self.repair(broker)
        elif fault == "move":
            cluster.lead(rng.randrange(3), rng.choice([b for b, s in cluster.brokers.items() if s.is_up]))
        elif fault != "nothing" and sum(b.is_up and b.stale is None for b in cluster.brokers.values()) > 1:
            if fault == "kill":
                await cluster.kill(broker)
            else:
                getattr(cluster, fault)(broker)
            await asyncio.sleep(rng.choice((0, 0.02, 0.1)))
            cluster.fail_over(broker)
        await asyncio.sleep(rng.choice((0, 0.02, 0.1, 0.25)))

    async def repair(self, broker: int) -> None:
        cluster = self.cluster
        if not cluster.brokers[broker].is_up:
            await cluster.restart(broker)
        elif cluster.brokers[broker].is_paused:
            cluster.resume(broker)
        else:
            cluster.heal(broker)

    async def clear_faults(self) -> None:
        self.cluster.drop_produce_connections(0.0)
        for broker in self.cluster.brokers:
            await self.repair(broker)
        for _, log in enumerate(self.cluster.topics["t"].logs):
            if log.leader == 0:
                self.cluster.lead(_, 1)

    async def check(self, consuming: asyncio.Task[None]) -> None:
        async with asyncio.timeout(20):
            while any(len(self.read[n]) < len(self.cluster.values(n)) for n in range(3)):
                assert not consuming.done(), consuming
                await asyncio.sleep(0.01)
        consuming.cancel()
        delivered = 0
        for partition, sent in self.sent.items():
            written = self.cluster.values(partition)
            assert self.read[partition] == written
            numbers = [int(value) for value in written]
            assert numbers == sorted(set(numbers)), "once, in the order of the calls (I12)"
            for value, delivery in sent:
                error = delivery.exception()
                if error is None:
                    assert written[delivery.result().offset] == value, "acknowledged, and there"
                    delivered += 1
                elif not is_unknown(error):
                    assert value not in written, f"{value!r} was written, but reported as not written: {error}"
        assert delivered > 20


async def failures(seeds: Iterable[int], rounds: int) -> dict[int, BaseException]:
    """What went wrong, by seed. Storms mostly wait, and know nothing of each other: all blow at once."""
    chosen = [*seeds]
    async with asyncio.timeout(LONG_SECONDS):
        results = await asyncio.gather(*(Storm(seed).run(rounds) for seed in chosen), return_exceptions=True)
    return {seed: result for seed, result in zip(chosen, results, strict=True) if result is not None}


@pytest.mark.slow
async def test_random_faults_lose_duplicate_and_reorder_nothing() -> None:
    """L6, P5, C1, I12, I14 as a client sees them."""
    failed = await failures([1, 2, 3, 4, FIRST, FIRST + 1], 25)
    for seed, error in failed.items():
        raise AssertionError(f"the storms of seeds {[*failed]} failed; this is that of {seed}") from error


@pytest.mark.slow
async def test_random_faults_expose_a_producer_without_idempotence(monkeypatch: pytest.MonkeyPatch) -> None:
    """The check can fail."""
    make = Client.producer

    def careless(self: Client, **kwargs: Any) -> Any:
        return make(self, enable_idempotence=False, **kwargs)

    monkeypatch.setattr(Client, "producer", careless)
    for first in range(0, 20, 5):
        failed = await failures(range(first, first + 5), 15)
        if any(isinstance(error, AssertionError) and "once, in the order" in str(error) for error in failed.values()):
            return
        assert not failed, "it is that check which notices"
    raise AssertionError("nothing was noticed")


async def test_a_hint_for_a_deleted_topic_does_not_apply_to_its_successor(cluster: FakeCluster) -> None:
    """Its leader epoch would outrank all metadata of the new topic, and the partition would stay unwritable."""
    async with flyq.connect(cluster.bootstrap) as client, client.producer() as producer:
        await producer.send_and_wait("t", b"a", partition=0)
        broker, handle = cluster.brokers[1], cluster.brokers[1].handle

        async def respond_after_recreation(api, message, payload):
            if api is not apis.PRODUCE:
                return await handle(api, message, payload)
            del broker.handle
            cluster.add_topic("t", 3)
            await client._require_open_cluster().refresh(["t"], avoid=[1])
            refusal = e.NotLeader("moved", {"leader": 2, "leader_epoch": 7})
            return m.ProduceResponse([m.ProduceResult(**error_fields(refusal))]), ()

        broker.handle = respond_after_recreation
        await asyncio.wait_for(producer.send_and_wait("t", b"b", partition=0), HANG_SECONDS)
    assert cluster.values(0) == [b"b"]
