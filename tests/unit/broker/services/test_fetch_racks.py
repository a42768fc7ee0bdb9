"""Fetches with a rack (C4 to C6), on the real replicas of broker 1. The test plays brokers 2 and 3."""

from __future__ import annotations

import asyncio
import copy
from typing import Any

import pytest
from msgspec.structs import replace

from flyq.broker.services.fetch.handler import FetchHandler
from flyq.broker.services.fetch.ignored_redirects import REPEATS, WINDOW_SECONDS, IgnoredRedirects
from flyq.broker.telemetry import BrokerMetrics
from flyq.metadata.commands import commands as c
from flyq.metadata.image.image import Reassignment
from flyq.model import errors as e
from flyq.model.feature_levels import HIGHEST_LEVEL
from flyq.model.messages import core as m
from flyq.model.request import Peer, Reply, ServiceRequest
from flyq.records.builder import encode_batch
from flyq.records.header import TRANSACTIONAL, parse_header, seal, stamp
from flyq.records.markers import marker_batch
from flyq.records.reader import read_records
from flyq.replica.core.lease import Lease
from flyq.replica.core.messages import OK, PartitionAck, PartitionPush
from flyq.replica.readable import StoredRead
from tests.support.brokers.contexts import Contexts
from tests.support.brokers.fetch_sessions import LONG_MS, turns
from tests.support.replica.manager import Cluster
from tests.support.replica.replicas import batch

NOT_LEADER = e.NotLeader.code


def changed(image: Any, **fields: Any) -> Any:
    image = copy.copy(image)
    for name, value in fields.items():
        setattr(image, name, value)
    return image


class Broker:
    """Broker 1, in rack `r1`, with a client of the partition that `leader` leads."""

    def __init__(self, cluster: Cluster, metrics: BrokerMetrics, leader: int) -> None:
        self.cluster, manager = cluster, cluster.manager
        self.driver, self.shared, self.clock = manager.driver, manager.driver.shared, manager.context.clock
        self.partition = next(p for p in manager.partitions if p.replica.state.leader == leader)
        self.replica, self.epoch = self.partition.replica, self.partition.leader_epoch
        self.context = Contexts(lambda: cluster.image, metrics).logs(manager, None, follower_reads=True)
        self.context.lease_held, self.context.reaches_cluster = manager.lease_held, manager.reaches_cluster
        self.handler, self.peer = FetchHandler(self.context, self._require), Peer(forward=False)
        self.rack, self.denied, self._session = "r2" if leader == 1 else "r1", False, (0, 0)

    def _require(self, *_: object) -> None:
        if self.denied:
            raise e.NotAuthorized

    def fetch(self, offset: int | None = 0, wait: int = 0, at: dict | None = None, **fields: Any) -> Any:
        wanted = [] if offset is None else [m.FetchPartition(*self.partition.id, offset, **(at or {}))]
        request = m.FetchRequest(wanted, wait, **{"rack": self.rack} | fields)
        return self.handler.fetch(ServiceRequest(self.peer, request))

    def in_session(self, offset: int | None = None, wait: int = 0, **fields: Any) -> Any:
        session, epoch = self._session
        reply = self.fetch(offset, wait, session_id=session, session_epoch=epoch, **fields)
        self._session = session or reply.message.session_id, epoch + 1
        return reply

    async def push(self, data: bytes = b"", watermark: int = 0, start: int = 0, epoch_start: int = 0) -> None:
        end = self.partition.log_end_offset
        push = PartitionPush(
            *self.partition.id, self.epoch, epoch_start=epoch_start, prev_offset=end - 1,
            prev_epoch=self.epoch if end else -1, high_watermark=watermark, log_start=start, horizon=0, generation=0,
            rewinds=0, data=data,
        )  # fmt: skip
        self.replica.pushed(2, push, self.driver.now())
        self.driver.execute_outputs()
        await self.driver.runner.idle(self.partition.id)

    def ack(self, peer: int, matched: int) -> None:
        ack = PartitionAck(*self.partition.id, self.epoch, 0, OK, matched, matched, 0, 0)
        self.replica.acknowledged(peer, 2, ack, self.driver.now())
        self.driver.execute_outputs()

    async def append(self) -> None:
        data = encode_batch([1], None, [b"v"])
        outcome = self.partition.produce(memoryview(data), [(0, parse_header(data))], 1, -1)
        if isinstance(outcome, asyncio.Future):
            await outcome

    def set_isr(self, *isr: int) -> None:
        state, incarnations = self.replica.state, dict.fromkeys(map(str, isr), 2)
        proposal = c.IsrProposal(*state.id, state.leader_epoch, state.partition_epoch, list(isr), incarnations)
        self.cluster.apply(c.AlterIsr(state.leader, [proposal]))

    def describe_2(self, **fields: Any) -> None:
        image = self.shared.image
        self.shared.image = changed(image, brokers={**image.brokers, 2: replace(image.brokers[2], **fields)})

    def lose_lease(self) -> None:
        self.shared.lease = Lease(1)


@pytest.fixture
async def cluster(tmp_path):
    cluster = Cluster(tmp_path)
    for n in (1, 2, 3):
        endpoints = {"client": c.BrokerEndpoint("127.0.0.1", n)}
        cluster.apply(c.RegisterBroker(n, 2, b"n" * 16, endpoints, rack=f"r{n}", level=HIGHEST_LEVEL))
    cluster.apply(c.CreateTopic("t", 3, 3, {"min.insync.replicas": "2"}))
    async with cluster.running():
        yield cluster


@pytest.fixture
async def leader(cluster, world) -> Broker:
    """Has committed one record."""
    broker = Broker(cluster, world.logs.metrics, 1)
    await broker.append()
    broker.ack(2, 1)
    broker.ack(3, 1)
    return broker


@pytest.fixture
async def follower(cluster, world) -> Broker:
    """Has three records, and knows that the first is committed."""
    broker = Broker(cluster, world.logs.metrics, 2)
    await broker.push(b"".join(batch(n, broker.epoch) for n in range(3)), watermark=1)
    return broker


async def replied(outcome: Any) -> Reply:
    return outcome if isinstance(outcome, Reply) else await asyncio.wait_for(outcome, 20)


async def result(outcome: Any) -> m.FetchResult:
    (only,) = (await replied(outcome)).message.partitions
    return only


async def offsets(outcome: Any) -> list[int]:
    found = await result(reply := await replied(outcome))
    assert (found.error, found.preferred_read_replica) == (0, -1), found
    return [record.offset for record in read_records(b"".join(reply.payload))]


# -- the leader -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("offset", [0, 1])
async def test_a_redirect_is_immediate_and_a_session_repeats_it(leader, offset):
    for reply in (leader.fetch(offset, LONG_MS), leader.in_session(offset, LONG_MS), leader.in_session(wait=LONG_MS)):
        (found,) = reply.message.partitions
        assert (found.preferred_read_replica, found.size, found.error, found.high_watermark) == (2, 0, 0, 1)


async def test_a_kafka_client_that_ignores_its_redirects_is_made_to_refresh_its_metadata(leader):
    leader.describe_2(endpoints={"kafka": c.BrokerEndpoint("127.0.0.1", 2)})

    async def fetch(peer: Peer) -> tuple[int, int]:
        request = m.KafkaFetchRequest([m.KafkaFetchPartition(*leader.partition.id)], rack="r2")
        found = await result(leader.handler.fetch(ServiceRequest(peer, request)))
        return found.error, found.preferred_read_replica

    others = [Peer(forward=False) for _ in range(REPEATS)]
    assert {await fetch(peer) for peer in others + [leader.peer] * (REPEATS - 1)} == {(0, 2)}
    assert [await fetch(leader.peer) for _ in range(2)] == [(NOT_LEADER, -1), (0, 2)]


def test_ignored_redirects_cause_one_refresh_per_window():
    ignored, wanted = IgnoredRedirects(), m.FetchPartition(1, 0)
    for now in (0.0, WINDOW_SECONDS):
        assert sum(ignored.needs_refresh(1, wanted, now) for _ in range(3 * REPEATS)) == 1


STAYS = {
    "setting off": lambda b: setattr(b.context, "follower_reads", False),
    "no rack": lambda b: setattr(b, "rack", ""),
    "unknown rack": lambda b: setattr(b, "rack", "r9"),
    "the leader's rack": lambda b: (setattr(b, "rack", "r1"), b.describe_2(rack="r1")),
    "forwarding client": lambda b: setattr(b.peer, "forward", True),
    "missing listener": lambda b: setattr(b.peer, "listener", "outside"),
    "out of sync": lambda b: b.set_isr(1, 3),
    "impaired": lambda b: setattr(b.shared, "image", changed(b.shared.image, impaired=frozenset({2}))),
    "silent": lambda b: b.clock.advance(1),
    "no controller": Broker.lose_lease,
    "deleted more": lambda b: setattr(b.replica.role.pusher.followers[2], "log_start", 1),
    "being removed": lambda b: setattr(
        b.replica.role, "state", replace(b.replica.state, reassignment=Reassignment((1, 2, 3), (1, 3)))
    ),
}


@pytest.mark.parametrize("case", STAYS)
async def test_the_leader_serves_unless_a_follower_qualifies(leader, case):
    STAYS[case](leader)
    assert await offsets(leader.fetch()) == [0]


async def test_a_lagging_follower_is_chosen_only_once_it_has_the_offset(leader):
    await leader.append()
    assert await offsets(leader.fetch(2)) == []
    leader.ack(2, 2)
    assert (await result(leader.fetch(2))).preferred_read_replica == 2


async def test_the_leader_checks_the_position_first_and_serves_backward_reads(leader):
    assert (await result(leader.fetch(5))).error == e.OffsetOutOfRange.code
    assert (await result(leader.fetch(at={"leader_epoch": 9}))).error == e.NotReady.code
    assert await offsets(leader.fetch(1, backwards=True)) == [0]


async def test_an_idle_partition_is_redirected_when_the_follower_joins_the_isr(leader):
    leader.set_isr(1, 3)
    leader.in_session(1)
    waiting = leader.in_session(wait=LONG_MS)
    leader.set_isr(1, 2, 3)
    assert (await result(waiting)).preferred_read_replica == 2


async def test_a_session_can_change_its_rack(leader):
    leader.in_session(1, rack="")
    assert (await result(leader.in_session())).preferred_read_replica == 2
    assert await offsets(leader.in_session(rack="")) == []


async def test_fetches_that_wake_together_are_routed_before_they_share_results(leader):
    leader.describe_2(rack="elsewhere")
    first, second, third = (leader.fetch(1, LONG_MS, rack=rack) for rack in ("", "r2", ""))
    await leader.append()
    leader.describe_2(rack="r2")
    leader.ack(2, 2)
    leader.ack(3, 2)
    assert await offsets(first) == await offsets(third) == [1]
    assert (await result(second)).preferred_read_replica == 2


async def test_readers_in_other_racks_do_not_make_the_leader_push_every_watermark(leader):
    progress, pushed = leader.replica.role.pusher.followers[2], []
    for end in (2, 3, 4):
        leader.fetch()
        await leader.append()
        await turns()
        leader.ack(2, end)
        leader.ack(3, end)
        await turns()
        pushed.append(progress.last_sent_offsets[0] == end)
    assert sum(pushed) <= 1  # the clock stands still


# -- the follower ---------------------------------------------------------------------------------------------


async def test_a_follower_serves_below_its_watermark_whatever_its_setting(follower):
    follower.context.follower_reads = False
    assert await offsets(follower.fetch(read_uncommitted=True)) == [0]
    assert follower.context.metrics.follower_sent_bytes.value == len(batch(0, 0))
    await follower.push(watermark=9)
    assert (await result(follower.fetch())).high_watermark == 3


@pytest.mark.parametrize(
    "fields",
    [
        {"rack": ""},
        {"rack": "r3"},
        {"offset": 4},
        {"offset": 1, "at": {"last_epoch": 7}},
        {"at": {"leader_epoch": 7}},
        {"offset": 1, "backwards": True},
    ],
    ids=str,
)
async def test_a_follower_neither_redirects_nor_judges_a_position(follower, fields):
    found = await result(follower.fetch(**fields))
    assert (found.error, found.preferred_read_replica, found.details["leader"]) == (NOT_LEADER, -1, 2)


async def test_a_follower_serves_nothing_before_it_has_matched_the_start_of_the_epoch(cluster, world):
    follower = Broker(cluster, world.logs.metrics, 2)
    assert (await result(follower.fetch())).error == NOT_LEADER
    await follower.push(epoch_start=5)
    assert (await result(follower.fetch())).error == NOT_LEADER


@pytest.mark.parametrize(
    ("rack", "newer", "preferred"), [("r1", 0, 2), ("r1", 1, -1), ("", 0, -1), ("r9", 0, 2), ("r9", 1, -1)]
)
async def test_a_refusal_redirects_a_kafka_client_back_without_an_error(follower, rack, newer, preferred):
    follower.context.follower_reads = rack == "r9"
    follower.set_isr(2, 3)
    wanted = m.KafkaFetchPartition(*follower.partition.id, leader_epoch=follower.epoch + newer)
    found = await result(
        follower.handler.fetch(ServiceRequest(follower.peer, m.KafkaFetchRequest([wanted], rack=rack)))
    )
    assert (found.error, found.preferred_read_replica) == (NOT_LEADER if preferred < 0 else 0, preferred)


async def test_a_follower_need_not_be_settled(follower):
    follower.replica.store.settled = False
    assert await offsets(follower.fetch()) == [0]


async def test_an_offset_above_the_watermark_waits_for_replication(follower):
    waiting = [follower.fetch(2, LONG_MS) for _ in range(2)]
    await follower.push(watermark=2)
    await turns()
    assert not waiting[0].done()
    await follower.push(watermark=3)
    assert [await offsets(each) for each in waiting] == [[2], [2]]
    assert follower.context.metrics.follower_sent_bytes.value == 2 * len(batch(0, 0))


@pytest.mark.parametrize("commit", [True, False])
async def test_a_marker_wakes_a_committed_read_which_omits_aborted_records(follower, commit):
    data = encode_batch([1], None, [b"v"], producer=(7, 0, 0), base_offset=3, leader_epoch=follower.epoch)
    header = parse_header(data)
    seal(data, header._replace(attributes=header.attributes | TRANSACTIONAL), 0)
    await follower.push(bytes(data) + batch(4, follower.epoch), watermark=5)
    waiting = follower.fetch(3, LONG_MS)
    assert await offsets(follower.fetch(3, read_uncommitted=True)) == [3, 4] and not waiting.done()
    stamp(marker := marker_batch(7, 0, commit=commit, index=1, now_ms=1), 0, 5, follower.epoch)
    await follower.push(bytes(marker), watermark=5)
    assert await offsets(waiting) == ([3, 4] if commit else [4])


async def test_deleted_records_are_not_served(follower):
    await follower.push(watermark=3, start=2)
    assert (await result(follower.fetch(1))).error == NOT_LEADER
    assert await offsets(follower.fetch(2)) == [2]


ENDS = {
    "out of sync": lambda b: b.set_isr(2, 3),
    "new leader": lambda b: b.cluster.apply(c.Resign(2, [c.PartitionAtEpoch(*b.partition.id, b.epoch)])),
    "damaged": lambda b: b.partition.report_corruption(e.CorruptLog()),
}


@pytest.mark.parametrize("case", ENDS)
async def test_a_waiting_fetch_returns_when_the_follower_stops_being_current(follower, case):
    follower.in_session(1)
    waiting = follower.in_session(wait=LONG_MS)
    ENDS[case](follower)
    assert (await result(waiting)).error == NOT_LEADER


async def test_a_removed_replica_sends_its_readers_back(follower):
    waiting = follower.fetch(1, LONG_MS)
    follower.cluster.apply(c.ReassignPartitions([c.PartitionTarget(*follower.partition.id, [2, 3])]))
    follower.set_isr(1, 2, 3)
    assert (await result(waiting)).error == e.LogClosed.code
    assert (await result(follower.fetch())).error == NOT_LEADER


@pytest.mark.parametrize("rack", ["", "r9"])
async def test_a_reader_outside_its_rack_does_not_stay_on_the_former_leader(leader, rack):
    waiting = leader.fetch(1, LONG_MS, rack=rack)
    leader.cluster.apply(c.Resign(1, [c.PartitionAtEpoch(*leader.partition.id, leader.epoch)]))
    assert (await result(waiting)).error == (await result(leader.fetch(rack=rack))).error == NOT_LEADER


@pytest.mark.parametrize("isolate", [Broker.lose_lease, lambda b: b.clock.advance(3)], ids=["controller", "leader"])
async def test_an_isolated_follower_refuses_even_an_idle_session(follower, isolate):
    follower.in_session(1)
    assert not follower.in_session().message.partitions
    isolate(follower)
    assert (await result(follower.in_session())).error == (await result(follower.fetch())).error == NOT_LEADER


async def test_a_follower_applies_a_change_of_acls_to_an_idle_session(follower):
    follower.in_session(1)
    image = follower.cluster.image
    follower.denied, follower.cluster.image = True, changed(image, security=replace(image.security))
    assert (await result(follower.in_session())).error == e.NotAuthorized.code


@pytest.mark.parametrize("change", ["nothing", "epoch", "reset", "start"])
async def test_a_disk_read_is_discarded_if_the_log_has_changed(follower, change):
    disk = asyncio.get_running_loop().create_future()
    follower.partition.read_below = lambda *_: disk
    waiting = follower.fetch(0, LONG_MS)
    if change == "epoch":
        ENDS["new leader"](follower)
    follower.replica.store.generation += change == "reset"
    if change == "start":
        disk.set_exception(e.OffsetOutOfRange())
    else:
        disk.set_result(StoredRead(batch(0, follower.epoch), 1, None))
    found = await result(waiting)
    assert found.error == {"nothing": 0, "epoch": e.NotReady.code}.get(change, NOT_LEADER)
    assert bool(found.size) == (change == "nothing")


@pytest.mark.parametrize(
    ("follower_reads", "rack", "expected"),
    [(True, "r1", (0, 2)), (False, "r1", (NOT_LEADER, -1)), (True, "r9", (NOT_LEADER, -1))],
)
async def test_a_kafka_client_without_an_epoch_is_redirected_back_too(follower, follower_reads, rack, expected):
    follower.context.follower_reads = follower_reads
    request = m.KafkaFetchRequest([m.KafkaFetchPartition(*follower.partition.id, 99)], rack=rack)
    found = await result(follower.handler.fetch(ServiceRequest(follower.peer, request)))
    assert (found.error, found.preferred_read_replica) == expected
