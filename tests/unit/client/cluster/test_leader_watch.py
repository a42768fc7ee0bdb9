"""Notification of leader changes, and the metadata refreshes that detect them."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from random import Random
from typing import Any

import pytest

from flyq.client.cluster.leader_watch import LeaderWatch, NewLeaderBackoff, is_leadership_error
from flyq.client.cluster.metadata import MetadataCache
from flyq.client.retry import Backoff
from flyq.model import errors as e
from flyq.model.ids import TopicPartition
from flyq.model.messages.core import BrokerInfo, MetadataResponse, PartitionInfo, TopicInfo

TP = TopicPartition("t", 0)


class Cluster:
    """Returns scripted responses, and repeats the last one."""

    def __init__(self, *leaders: tuple[int | None, int] | None) -> None:
        self.cache = MetadataCache()
        self.backoff = Backoff(0.001, 0.01, Random(1))
        self.responses = list(leaders)
        self.requests: list[tuple[set[str], set[int]]] = []
        self.watch = LeaderWatch(self, 0.1)
        self.notified = asyncio.Event()
        self.tasks: list[asyncio.Task[Any]] = []
        self.apply((1, 5))

    def apply(self, leader: tuple[int | None, int] | None) -> None:
        topics = [TopicInfo(e.UnknownTopic.code, name="t")]
        if leader is not None:
            topics = [TopicInfo(name="t", topic_id=1, partitions=[PartitionInfo(0, *leader, [1, 2], [1])])]
        self.cache.apply(MetadataResponse("c", 1, 1, [BrokerInfo(1, "h", 1), BrokerInfo(2, "h", 2)], topics))

    def own(self, task: asyncio.Task[Any]) -> asyncio.Task[Any]:
        self.tasks.append(task)
        return self.tasks[-1]

    async def refresh(self, topics: Iterable[str], avoid: Iterable[int] = ()) -> None:
        self.requests.append((set(topics), set(avoid)))
        await asyncio.sleep(0)
        response = self.responses.pop(0) if len(self.responses) > 1 else self.responses[0]
        if response == (0, 0):
            raise e.BrokerUnreachable
        self.apply(response)

    def notify(self) -> None:
        self.notified.set()

    async def ended(self) -> None:
        async with asyncio.timeout(5):
            await self.tasks[-1]


async def test_other_brokers_are_polled_until_there_is_a_newer_leader() -> None:
    cluster = Cluster((1, 5), (0, 0), (None, 6), (2, 7))
    cluster.watch.report_failed_leader(TP, 1, 5, cluster.notify)
    await cluster.ended()
    assert cluster.notified.is_set() and len(cluster.requests) == 4
    assert all(requests == ({"t"}, {1}) for requests in cluster.requests)
    assert (
        cluster.watch.has_newer_leader(TP, 5)
        and not cluster.watch.has_newer_leader(TP, 7)
        and not cluster.watch.lost_leaders
    )


async def test_polling_stops_when_the_leader_recovers() -> None:
    cluster = Cluster((1, 5))
    cluster.watch.report_failed_leader(TP, 1, 5, cluster.notify, after=10.0)
    await asyncio.sleep(0.01)
    assert cluster.requests == []
    cluster.watch.stop_watching(TP, cluster.notify)
    cluster.watch._schedule_changed.set()
    await cluster.ended()
    assert cluster.requests == [] and not cluster.notified.is_set()


async def test_a_suspected_leader_can_be_marked_lost_at_once() -> None:
    cluster = Cluster((2, 6))
    cluster.watch.report_failed_leader(TP, 1, 5, cluster.notify, after=10.0)
    await asyncio.sleep(0.01)
    cluster.watch.report_failed_leader(TP, 1, 5, cluster.notify)
    await cluster.ended()
    assert cluster.notified.is_set()


async def test_a_cancelled_waiter_does_not_cancel_the_others() -> None:
    cluster, other = Cluster((1, 5), (1, 5), (2, 6)), asyncio.Event()
    cluster.watch.report_failed_leader(TP, 1, 5, cluster.notify)
    cluster.watch.report_failed_leader(TP, 1, 5, other.set)
    cluster.watch.stop_watching(TP, cluster.notify)
    await cluster.ended()
    assert other.is_set() and not cluster.notified.is_set()


@pytest.mark.parametrize("epochs", [(5, 6), (6, 5)])
async def test_each_waiter_learns_of_the_leader_after_its_own(epochs: tuple[int, int]) -> None:
    cluster, notified = Cluster((2, 6)), {5: asyncio.Event(), 6: asyncio.Event()}
    for epoch in epochs:
        cluster.watch.report_failed_leader(TP, epoch - 4, epoch, notified[epoch].set)
    await asyncio.wait_for(notified[5].wait(), 5)
    assert not notified[6].is_set()
    cluster.responses = [(1, 7)]
    await cluster.ended()
    assert notified[6].is_set()


async def test_a_deleted_topic_is_not_watched() -> None:
    cluster = Cluster(None)
    cluster.watch.report_failed_leader(TP, 1, 5, cluster.notify)
    await cluster.ended()
    assert not cluster.notified.is_set() and not cluster.watch.lost_leaders


async def test_silence_is_detected_within_half_a_request_timeout() -> None:
    assert Cluster((1, 5)).watch.suspect_seconds == 0.05


@pytest.mark.parametrize("error", [e.NotLeader, e.ConnectionLost, e.LeaseExpired, e.FencedLeaderEpoch])
def test_errors_that_a_leader_change_may_fix(error: type[e.FlyqError]) -> None:
    assert is_leadership_error(error())


@pytest.mark.parametrize("error", [e.NotEnoughReplicas, e.StorageFull, e.RecordTooLarge, e.BrokerBusy])
def test_errors_that_a_leader_change_cannot_fix(error: type[e.FlyqError]) -> None:
    assert not is_leadership_error(error())


def test_a_broker_that_is_behind_is_retried_soon() -> None:
    """The next leader may be the last broker to learn of the change."""
    behind = NewLeaderBackoff()
    stale = e.NotLeader(details={"leader": 1, "leader_epoch": 4})
    delays = [behind.delay("q", stale, 5) for _ in range(20)]
    assert delays[:3] == [0.005, 0.01, 0.02] and max(d for d in delays if d is not None) < 3
    assert behind.delay("q", e.NotReady(), 5) is not None
    assert behind.delay("q", e.NotLeader(details={"leader": 1, "leader_epoch": 5}), 5) is None
    assert behind.delay("q", e.NotLeader(), 5) is None and behind.delay("q", e.NotEnoughReplicas(), 5) is None
    assert behind.delay("q", stale, 5) == 0.005, "it begins anew"


def test_hints_bring_addresses() -> None:
    cache = MetadataCache()
    info = TopicInfo(name="t", topic_id=1, partitions=[PartitionInfo(0, 1, 5, [1], [1])])
    cache.apply(MetadataResponse("c", 1, 1, [BrokerInfo(1, "h", 1)], [info]))
    assert not cache.apply_leader_hint("t", 0, {"leader": 2, "leader_epoch": 6}), "its address is unknown"
    for details in ({"leader": "2", "leader_epoch": 6}, {"leader": 2}, {"leader": None, "leader_epoch": 6}):
        assert not cache.apply_leader_hint("t", 0, details)
    assert not cache.apply_leader_hint("t", 0, {"leader": 2, "leader_epoch": 6, "host": "h2", "port": 99_999})
    assert cache.apply_leader_hint("t", 0, {"leader": 2, "leader_epoch": 6, "host": "h2", "port": 7171})
    assert cache.leader("t", 0) == (2, 6) and str(cache.brokers[2]) == "h2:7171"
    assert not cache.apply_leader_hint("t", 0, {"leader": 1, "leader_epoch": 5, "host": "h", "port": 1})
