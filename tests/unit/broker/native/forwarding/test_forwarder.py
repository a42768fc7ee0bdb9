"""Forwarding of requests to partition leaders, with three in-process brokers connected by direct calls."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from typing import Any

import pytest

from flyq.broker.native.forwarding.codec import decode_forwarded, encode_forwarded
from flyq.broker.native.forwarding.fetch import READS_PER_LEADER
from flyq.broker.native.forwarding.forwarder import MAX_FORWARDS_IN_FLIGHT, MAX_RECEIVED_BYTES, Forwarding
from flyq.broker.native.pipeline import Pipeline
from flyq.host.filesystem import Buffer
from flyq.metadata.image.image import BrokerState, Endpoint, MetadataImage, PartitionState, TopicState
from flyq.model.errors import (
    BrokerBusy,
    BrokerUnreachable,
    CorruptLog,
    FlyqError,
    InvalidRequest,
    NotAuthorized,
    NotAvailable,
    NotLeader,
    OutcomeUnknown,
    PartitionOffline,
    RequestTimedOut,
    UnknownTopicId,
)
from flyq.model.ids import PartitionId
from flyq.model.messages import cluster as c
from flyq.model.messages import core as m
from flyq.model.messages import log as lm
from flyq.model.security import NO_SECURITY, Acl, Operation, ResourceKind, SecurityView
from flyq.protocol import apis
from flyq.protocol.codec import decode_message
from flyq.protocol.request import Peer, Reply, Request
from flyq.records.builder import encode_batch
from flyq.replica.peers.calls import Method
from flyq.storage.files.log_types import LogDescription
from tests.support.brokers.admin_brokers import make_pipeline

TOPIC = 5


def batch(value: bytes = b"v") -> bytes:
    return bytes(encode_batch([1], [None], [value], None))


class Calls:
    """The peer network of one broker."""

    def __init__(self, cluster: Cluster, me: int) -> None:
        self.cluster = cluster
        self.me = me
        self.made: list[tuple[int, bytes]] = []
        self.errors: dict[int, FlyqError] = {}
        self.hold: asyncio.Event | None = None
        self.in_flight = 0
        self.most = 0

    async def call(
        self, peer: int, method: int, body: bytes, payload: Sequence[Buffer] = (), *, timeout: float
    ) -> tuple[bytes, memoryview]:
        assert method == Method.FORWARD and timeout > 0
        self.made.append((peer, body))
        if peer in self.errors:
            raise self.errors[peer]
        self.in_flight += 1
        self.most = max(self.most, self.in_flight)
        try:
            forwarding = self.cluster.pipelines[peer].forwarding
            assert forwarding is not None
            response = forwarding.receive(self.me, body, memoryview(b"".join(payload)))
            if self.hold is not None:
                await self.hold.wait()
            async with asyncio.timeout(timeout):
                head, buffers = await response
            return head, memoryview(b"".join(buffers))
        except TimeoutError:
            raise RequestTimedOut(f"broker {peer} did not answer") from None
        finally:
            self.in_flight -= 1


class Cluster:
    """Partition n of the one topic is led by `leaders[n]`; None means no leader."""

    def __init__(self, worlds: dict[int, Any], make_partition: Callable[..., Any], leaders: list[int | None]) -> None:
        self.leaders = leaders
        self.partitions: list[Any] = [make_partition(TOPIC, n) for n in range(len(leaders))]
        self.pipelines: dict[int, Pipeline] = {}
        self.calls: dict[int, Calls] = {}
        self.worlds = worlds
        self.security = NO_SECURITY
        for broker, world in worlds.items():
            calls = self.calls[broker] = Calls(self, broker)
            world.configure(broker_id=broker, image=self.image)
            world.cluster.peer_calls = calls
            world.partitions.get = world.partitions.local = self.getter(broker)
            self.pipelines[broker] = make_pipeline(world.cluster, world.logs)

    def image(self) -> MetadataImage:
        states = tuple(
            PartitionState(TOPIC, n, (1, 2, 3), (1, 2, 3) if leader else (), (), leader, 4, 1)
            for n, leader in enumerate(self.leaders)
        )
        topic = TopicState("orders", TOPIC, {}, states)
        brokers = {b: BrokerState(b, 1, b"", {"client": Endpoint(f"h{b}", 7000 + b)}) for b in (1, 2, 3)}
        return MetadataImage(
            "c",
            index=9,
            brokers=brokers,
            topics_by_name={"orders": topic},
            topics_by_id={TOPIC: topic},
            security=self.security,
        )

    def getter(self, broker: int) -> Callable[[PartitionId], Any]:
        def get(partition_id: PartitionId) -> Any:
            if partition_id.topic_id != TOPIC:
                raise UnknownTopicId
            if self.leaders[partition_id.partition] != broker:
                raise NotLeader(f"broker {broker} does not lead it")
            return self.partitions[partition_id.partition]

        return get

    async def send_request(
        self, api: apis.Api, message: m.Message, payload: bytes = b"", *, at: int = 1, peer: Peer | None = None
    ) -> Any:
        request = Request(api, 1, 7, message, memoryview(bytearray(payload)), peer or Peer("r", "dialed", 1, "ann"))
        result = self.pipelines[at](request)
        return result if result is None or isinstance(result, Reply) else await result

    def produce(self, *partitions: int, acks: int = -1, at: int = 1, timeout_ms: int = 5_000) -> Any:
        data = [batch(b"p%d" % n) for n in partitions]
        refs = [m.ProducePartition(TOPIC, n, len(d)) for n, d in zip(partitions, data, strict=True)]
        return self.send_request(apis.PRODUCE, m.ProduceRequest(refs, acks, timeout_ms), b"".join(data), at=at)

    def fetch(self, *partitions: int, at: int = 1, **fields: Any) -> asyncio.Task[Any]:
        refs = [m.FetchPartition(TOPIC, n) for n in partitions]
        return asyncio.create_task(self.send_request(apis.FETCH, m.FetchRequest(refs, **fields), at=at))


@pytest.fixture
async def cluster(make_world: Callable[[], Any], fake_partition: Callable[..., Any]) -> AsyncIterator[Cluster]:
    made = Cluster({b: make_world() for b in (1, 2, 3)}, fake_partition, [1, 2, 3, None])
    yield made
    for pipeline in made.pipelines.values():
        pipeline.stop()


async def turns(count: int = 30) -> None:
    for _ in range(count):
        await asyncio.sleep(0)


# -- produce ----------------------------------------------------------------------------------------------


async def test_local_partitions_are_served_synchronously(cluster: Cluster) -> None:
    message = m.ProduceRequest([m.ProducePartition(TOPIC, 0, len(batch()))])
    request = Request(apis.PRODUCE, 1, 7, message, memoryview(bytearray(batch())), Peer())
    assert isinstance(cluster.pipelines[1](request), Reply)
    assert cluster.calls[1].made == []


async def test_each_part_of_a_split_request_keeps_its_transaction(cluster: Cluster) -> None:
    refs = [m.ProducePartition(TOPIC, number, len(batch())) for number in (1, 2)]
    message = m.ProduceRequest(refs, transactional_id=b"t", add_partitions=True)
    await cluster.send_request(apis.PRODUCE, message, bytes(batch()) * 2)
    parts = [decode_forwarded(body).message for _, body in cluster.calls[1].made]
    assert parts == [m.ProduceRequest([ref], transactional_id=b"t", add_partitions=True) for ref in refs]


async def test_the_leader_authorizes_the_original_principal(cluster: Cluster) -> None:
    """Access control: the first broker refuses; one that would not is not believed."""
    rule = Acl("User:ann", Operation.WRITE, ResourceKind.TOPIC, "orders")
    cluster.security = SecurityView(enabled=True, acls=(rule,), index=1)
    message = m.ProduceRequest([m.ProducePartition(TOPIC, 1, len(batch()))])
    for principal, error in (("User:ann", 0), ("User:bob", NotAuthorized.code)):
        reply = await cluster.send_request(apis.PRODUCE, message, batch(), peer=Peer(principal=principal))
        assert [result.error for result in reply.message.partitions] == [error]
    assert len(cluster.calls[1].made) == 1
    request = Request(apis.PRODUCE, 1, 1, message, memoryview(bytearray(batch())), Peer(principal="User:bob"))
    leader = cluster.pipelines[2].forwarding
    assert leader is not None
    head, _ = await leader.receive(1, encode_forwarded(request, message), request.payload)
    response = decode_message(m.ProduceResponse, head)
    assert [result.error for result in response.partitions] == [NotAuthorized.code]
    assert len(cluster.partitions[1].produced) == 1


async def test_a_request_is_forwarded_once_with_its_principal(cluster: Cluster) -> None:
    seen: list[Request] = []
    there = cluster.pipelines[2].forwarding
    assert there is not None
    handle = there._handle

    def note(request: Request) -> Any:
        seen.append(request)
        return handle(request)

    there._handle = note
    reply = await cluster.produce(1)
    assert [(r.error, r.base_offset) for r in reply.message.partitions] == [(0, 0)]
    assert cluster.partitions[1].produced == [(batch(b"p1"), -1)]
    assert [peer for peer, _ in cluster.calls[1].made] == [2]
    assert [(r.peer.principal, r.peer.forward) for r in seen] == [("ann", False)]


async def test_a_mixed_request_is_split_and_the_response_keeps_its_order(cluster: Cluster) -> None:
    reply = await cluster.produce(2, 0, 1, 3)
    assert [(r.partition, r.error) for r in reply.message.partitions] == [(2, 0), (0, 0), (1, 0), (3, NotLeader.code)]
    for n in (0, 1, 2):
        assert cluster.partitions[n].produced == [(batch(b"p%d" % n), -1)]


async def test_a_leaderless_partition_reports_the_reason(cluster: Cluster) -> None:
    (result,) = (await cluster.produce(3)).message.partitions
    assert result.error == NotLeader.code and "no replica is known to hold every acknowledged record" in result.message
    assert cluster.calls[1].made == []


async def test_a_smart_client_gets_a_leader_hint(cluster: Cluster) -> None:
    message = m.ProduceRequest([m.ProducePartition(TOPIC, 1, len(batch()))])
    reply = await cluster.send_request(apis.PRODUCE, message, batch(), peer=Peer(forward=False))
    (result,) = reply.message.partitions
    assert result.error == NotLeader.code
    assert result.details == {"leader": 2, "leader_epoch": 4, "host": "h2", "port": 7002}
    assert cluster.calls[1].made == []


async def test_no_request_is_forwarded_twice(cluster: Cluster) -> None:
    """The broker that received the request sees another leader by now."""
    cluster.pipelines[1].forwarding._leader_of = lambda *_: 2  # type: ignore[union-attr,method-assign]
    cluster.leaders[1] = 3
    (result,) = (await cluster.produce(1)).message.partitions
    assert (result.error, result.details["leader"]) == (NotLeader.code, 3)
    assert [peer for peer, _ in cluster.calls[1].made] == [2] and cluster.calls[2].made == []


async def test_requests_keep_their_order(cluster: Cluster) -> None:
    values = [b"%02d" % n for n in range(20)]
    results: list[Any] = []
    for value in values:
        data = batch(value)
        message = m.ProduceRequest([m.ProducePartition(TOPIC, 1, len(data))])
        request = Request(apis.PRODUCE, 1, 1, message, memoryview(bytearray(data)), Peer())
        results.append(cluster.pipelines[1](request))
    for result in results:
        await result
    assert [data for data, _ in cluster.partitions[1].produced] == [batch(value) for value in values]


async def test_without_acknowledgement_there_is_no_response(cluster: Cluster) -> None:
    assert await cluster.produce(0, 1, 2, acks=0) is None
    assert await cluster.produce(1, acks=0) is None
    assert [len(cluster.partitions[n].produced) for n in (0, 1, 2)] == [1, 2, 1]
    cluster.calls[1].errors[2] = BrokerUnreachable("gone")
    assert await cluster.produce(1, acks=0) is None


async def test_a_smart_client_learns_of_the_wrong_leader_with_acks_0(cluster: Cluster) -> None:
    """acks=0: else it would go on until its metadata is old."""
    message = m.ProduceRequest([m.ProducePartition(TOPIC, 1, len(batch()))], 0)
    with pytest.raises(NotLeader) as caught:
        await cluster.send_request(apis.PRODUCE, message, batch(), peer=Peer(forward=False))
    assert (caught.value.details["leader"], caught.value.details["port"]) == (2, 7002)


@pytest.mark.parametrize(
    ("error", "expected_error", "outcome"),
    [
        (BrokerUnreachable("no link"), NotAvailable, None),
        (OutcomeUnknown("the link broke"), RequestTimedOut, "unknown"),
        (RequestTimedOut("late"), RequestTimedOut, "unknown"),
        (BrokerBusy("full"), BrokerBusy, None),
    ],
)
async def test_an_unresponsive_leader(
    cluster: Cluster, error: FlyqError, expected_error: type[FlyqError], outcome: str | None
) -> None:
    cluster.calls[1].errors[2] = error
    here, there = (await cluster.produce(0, 1)).message.partitions
    assert here.error == 0
    assert (
        there.error == expected_error.code
        and (there.details or {}).get("outcome") == outcome
        and expected_error.retriable
    )
    assert "broker 2" in there.message or expected_error is BrokerBusy


async def test_inconsistent_sizes_are_not_forwarded(cluster: Cluster) -> None:
    message = m.ProduceRequest([m.ProducePartition(TOPIC, 1, 3), m.ProducePartition(TOPIC, 0, 3)])
    with pytest.raises(InvalidRequest):
        await cluster.send_request(apis.PRODUCE, message, b"1234567")
    assert cluster.calls[1].made == []


async def test_too_many_waiters_get_a_retriable_error(cluster: Cluster) -> None:
    forwarding = cluster.pipelines[1].forwarding
    assert isinstance(forwarding, Forwarding)
    forwarding._in_flight = MAX_FORWARDS_IN_FLIGHT
    with pytest.raises(BrokerBusy):
        await cluster.produce(1)
    forwarding._in_flight -= 1
    with pytest.raises(BrokerBusy):
        await cluster.fetch(1)
    await cluster.produce(1)  # fetches cannot take the last places
    await turns()
    forwarding._in_flight = 0
    await cluster.produce(1)
    await turns()
    assert forwarding._in_flight == 0


async def test_the_receiving_side_is_bounded_and_releases_its_memory(cluster: Cluster) -> None:
    there = cluster.pipelines[2].forwarding
    assert there is not None
    there._received_bytes = MAX_RECEIVED_BYTES
    (result,) = (await cluster.produce(1)).message.partitions
    assert result.error == BrokerBusy.code and cluster.partitions[1].produced == []
    there._received_bytes = 0
    await cluster.produce(1)
    assert there._received_bytes == 0


async def test_a_request_without_a_principal_is_not_forwarded(cluster: Cluster) -> None:
    with pytest.raises(NotAuthorized):
        await cluster.send_request(
            apis.PRODUCE, m.ProduceRequest([m.ProducePartition(TOPIC, 1, 0)]), peer=Peer(principal="")
        )
    assert cluster.calls[1].made == []


async def test_only_partition_requests_are_forwarded(cluster: Cluster) -> None:
    message = m.DeleteTopicsRequest(["orders"])
    request = Request(apis.DELETE_TOPICS, 1, 1, message, memoryview(b""), Peer())
    with pytest.raises(InvalidRequest, match="delete_topics"):
        await cluster.pipelines[2].forwarding.receive(1, encode_forwarded(request, message), memoryview(b""))  # type: ignore[union-attr]


# -- fetch ------------------------------------------------------------------------------------------------


async def test_a_fetch_brings_records_of_all_leaders_in_order(cluster: Cluster) -> None:
    for n in (0, 1, 2):
        cluster.partitions[n].append(b"%d" % n * (n + 1))
    reply = await cluster.fetch(2, 0, 1)
    assert [(r.partition, r.size, r.high_watermark) for r in reply.message.partitions] == [
        (2, 3, 1),
        (0, 1, 1),
        (1, 2, 1),
    ]
    assert b"".join(reply.payload) == b"222" + b"0" + b"11"


async def test_a_forwarded_fetch_gets_no_session(cluster: Cluster) -> None:
    cluster.partitions[1].append(b"abc")
    reply = await cluster.fetch(0, 1, session_epoch=m.NEW_SESSION)
    assert reply.message.session_id == 0 and [r.size for r in reply.message.partitions] == [0, 3]
    assert all(world.counted("flyq_fetch_sessions") == {(): 0} for world in cluster.worlds.values())


async def test_an_incremental_fetch_is_not_forwarded(cluster: Cluster) -> None:
    session_id = (await cluster.fetch(0, session_epoch=m.NEW_SESSION, max_wait_ms=0)).message.session_id
    reply = await cluster.fetch(1, session_id=session_id, session_epoch=1)
    assert [(r.partition, r.error) for r in reply.message.partitions] == [(1, NotLeader.code)]
    assert not any(calls.made for calls in cluster.calls.values())


async def test_only_one_leader_s_batch_exceeds_the_limit(cluster: Cluster) -> None:
    for n in (0, 1, 2):
        cluster.partitions[n].append(b"%d" % n * 100)
    reply = await cluster.fetch(2, 0, 1, max_bytes=150)
    assert [r.size for r in reply.message.partitions] == [100, 0, 0]
    assert b"".join(reply.payload) == b"2" * 100


@pytest.mark.parametrize("where", [0, 1])
async def test_a_long_poll_ends_with_the_first_records_anywhere(cluster: Cluster, where: int) -> None:
    task = cluster.fetch(0, 1, 2, max_wait_ms=60_000)
    await turns()
    assert not task.done()
    cluster.partitions[where].append(b"abc")
    reply = await asyncio.wait_for(task, 5)
    assert b"".join(reply.payload) == b"abc"
    assert [r.high_watermark for r in reply.message.partitions] == [int(n == where) for n in range(3)]
    await turns()
    assert not any(p.watchers for p in cluster.partitions), "nobody waits on"
    assert all(not pipeline.forwarding._waiting for pipeline in cluster.pipelines.values())  # type: ignore[union-attr]


async def test_a_waiting_fetch_holds_no_records(cluster: Cluster) -> None:
    """Less than min_bytes: it is looked at, and brought when the time is over."""
    cluster.partitions[1].append(b"abc")
    reply = await cluster.fetch(1, max_wait_ms=60, min_bytes=1000)
    assert b"".join(reply.payload) == b"abc"
    assert len(cluster.calls[1].made) == 3, "read, wait, read"


async def test_a_fetch_without_waiting_is_one_call(cluster: Cluster) -> None:
    reply = await cluster.fetch(1, max_wait_ms=0)
    assert [(r.size, r.error) for r in reply.message.partitions] == [(0, 0)] and len(cluster.calls[1].made) == 1


async def test_an_error_is_reported_at_once(cluster: Cluster) -> None:
    cluster.calls[1].errors[3] = BrokerUnreachable("no link")
    cluster.partitions[1].append(b"abc")
    reply = await asyncio.wait_for(cluster.fetch(0, 1, 2, max_wait_ms=60_000), 5)
    assert [r.error for r in reply.message.partitions] == [0, 0, NotAvailable.code]
    assert b"".join(reply.payload) == b"abc"


async def test_reads_of_one_leader_take_turns(cluster: Cluster) -> None:
    cluster.partitions[1].append(b"abc")
    calls = cluster.calls[1]
    calls.hold = asyncio.Event()
    tasks = [cluster.fetch(1) for _ in range(20)]
    await turns()
    assert calls.in_flight == READS_PER_LEADER
    calls.hold.set()
    for reply in await asyncio.gather(*tasks):
        assert b"".join(reply.payload) == b"abc"
    assert calls.most == READS_PER_LEADER


async def test_a_waiting_read_is_dropped_if_its_client_has_left(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster.partitions[1].append(b"abc")
    calls = cluster.calls[1]
    calls.hold = asyncio.Event()
    tasks = [cluster.fetch(1) for _ in range(READS_PER_LEADER + 1)]
    await turns()
    monkeypatch.setattr("flyq.host.concurrency.client_queue.MIN_DROP_WAIT_MS", 0)
    monkeypatch.setattr(Peer, "has_left", lambda _: True)
    calls.hold.set()
    errors = [reply.message.partitions[0].error for reply in await asyncio.gather(*tasks)]
    assert errors == [0] * READS_PER_LEADER + [BrokerBusy.code] and len(calls.made) == READS_PER_LEADER


async def test_nothing_is_fetched_while_responses_pile_up(cluster: Cluster) -> None:
    cluster.partitions[1].append(b"abc")
    cluster.pipelines[1].forwarding._fetches.response_size_limit = lambda: 64 * 1024  # type: ignore[union-attr]
    (result,) = (await cluster.fetch(1)).message.partitions
    assert result.error == BrokerBusy.code and cluster.calls[1].made == []


async def test_stopping_ends_all_waits(cluster: Cluster) -> None:
    task = cluster.fetch(0, 1, max_wait_ms=60_000)
    await turns()
    cluster.pipelines[1].stop()
    reply = await asyncio.wait_for(task, 5)
    assert [(r.size, r.error) for r in reply.message.partitions] == [(0, 0), (0, 0)]


async def test_a_leader_without_lease_says_so(cluster: Cluster) -> None:
    """L9."""
    cluster.partitions[1].append(b"a")
    cluster.partitions[1].lease_held = False
    reply = await cluster.fetch(1)
    assert [r.lease for r in reply.message.partitions] == [False]


async def test_repairable_corruption_is_a_retriable_error(cluster: Cluster) -> None:
    """S5: another replica will lead; the client goes on trying."""
    cluster.partitions[1].append(b"a")

    def read(*_: Any) -> Any:
        raise CorruptLog("a bad batch", {"offset": 0})

    cluster.partitions[1].read = read
    (result,) = (await cluster.fetch(1)).message.partitions
    assert result.error == PartitionOffline.code and "a bad batch" in result.message


# -- the others -------------------------------------------------------------------------------------------


async def test_offsets_of_all_leaders(cluster: Cluster) -> None:
    cluster.partitions[1].append(b"a", b"b")
    queries = [m.OffsetQuery(TOPIC, n) for n in (1, 0, 2)]
    reply = await cluster.send_request(apis.LIST_OFFSETS, m.ListOffsetsRequest(queries))
    assert [(r.partition, r.offset) for r in reply.message.partitions] == [(1, 2), (0, 0), (2, 0)]


async def test_records_are_deleted_by_their_leader(cluster: Cluster) -> None:
    async def delete(before: int) -> int:
        return before

    cluster.partitions[2].delete_records = delete
    message = lm.DeleteRecordsRequest([lm.DeleteRecordsPartition(TOPIC, 2, 7)])
    reply = await cluster.send_request(apis.DELETE_RECORDS, message)
    assert [(r.error, r.log_start_offset) for r in reply.message.partitions] == [(0, 7)]


async def test_logs_are_described_by_their_leaders(cluster: Cluster, fake_partition: Any) -> None:
    """A page is ordered by topic name and partition number; smart clients see this broker's own replicas."""
    for n in (0, 1, 2):
        end = 10 + n
        cluster.partitions[n].describe = lambda end=end: LogDescription(0, end, end, end, 1, 0, 0, 0, 0, ())
    reply = await cluster.send_request(apis.DESCRIBE_LOGS, m.DescribeLogsRequest(["orders"]))
    rows = reply.message.partitions
    assert [(r.partition, r.error, r.log_end_offset) for r in rows] == [
        (0, 0, 10), (1, 0, 11), (2, 0, 12), (3, NotLeader.code, -1)
    ]  # fmt: skip
    assert [r.topic for r in rows] == ["orders"] * 4

    def local_replica(partition_id: PartitionId) -> Any:
        made = fake_partition(*partition_id)
        made.describe = lambda: LogDescription(0, 5, 5, 5, 1, 0, 0, 0, 0, ())
        return made

    cluster.worlds[1].partitions.local = local_replica
    reply = await cluster.send_request(apis.DESCRIBE_LOGS, m.DescribeLogsRequest(["orders"]))
    assert [r.log_end_offset for r in reply.message.partitions][1:3] == [11, 12], "not the copy of a follower"
    alone = await cluster.send_request(apis.DESCRIBE_LOGS, m.DescribeLogsRequest(["orders"]), peer=Peer(forward=False))
    assert [r.log_end_offset for r in alone.message.partitions] == [5] * 4


async def test_a_request_for_another_broker_is_forwarded(cluster: Cluster) -> None:
    def send_request(broker: int | None, api: apis.Api = apis.DESCRIBE_PARTITIONS) -> Any:
        message = c.DescribePartitionsRequest(led_only=True)
        request = Request(api, 1, 7, message, memoryview(b""), Peer("r", "dialed", 1, "ann"), broker=broker)
        return cluster.pipelines[1](request)

    for broker in (2, 3):
        reply = await send_request(broker)
        assert {state.leader for state in reply.message.partitions} == {broker}
    assert {state.leader for state in (await send_request(1)).message.partitions} == {1}
    assert (await send_request(None)).message.partitions == (await send_request(1)).message.partitions
    cluster.calls[1].errors[2] = BrokerUnreachable("no link")
    with pytest.raises(BrokerUnreachable, match="broker 2 cannot be reached from broker 1"):
        await send_request(2)
    with pytest.raises(InvalidRequest, match="cannot be addressed to a specific broker"):
        send_request(2, apis.DELETE_TOPICS)
