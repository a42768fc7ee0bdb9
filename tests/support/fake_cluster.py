"""Three fake brokers with leaders that move, epochs, kills, pauses and cuts: what a client sees of a cluster.

The log of a partition is one, as the acknowledged part of a replicated log is: a leader that is paused or cut off from
the others cannot add to it, and knows only the leadership of the time when that happened. A request that it takes as a
leader of the past hangs until it hears of the new one, and then has an unknown outcome (L1, F7).
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from random import Random
from typing import Any

from flyq.model.errors import FencedLeaderEpoch, FlyqError, LeaseExpired, NotLeader, NotReady, UnknownTopicId
from flyq.model.messages import core as m
from flyq.model.messages.core import error_fields
from flyq.protocol import apis
from tests.support.fake_broker import DROP, DROP_AFTER, Answer, FakeBroker, FakeLog

CATCH_UP_SECONDS = 0.02
"""A broker that comes back serves so long with what it knew before."""

Leadership = tuple[int, int]


class ClusterBroker(FakeBroker):
    """One of them. `stale` is the leadership that it knows while it is behind, None = it is not."""

    def __init__(self, broker_id: int, beside: FakeBroker | None) -> None:
        super().__init__(broker_id, beside=beside)
        self.stale: dict[tuple[int, int], Leadership] | None = None
        self.ends: dict[tuple[int, int], int] = {}
        self._next_producer = broker_id * 1_000  # ids are unique in the cluster
        self.random = Random(broker_id)
        self.lost_answers = 0.0
        self.fresh = asyncio.Event()
        self.fresh.set()

    def action_for(self, api: apis.Api) -> Any:
        """Produce requests may be lost, before or after they are done."""
        if api is apis.PRODUCE and self.lost_answers and self.random.random() < self.lost_answers:
            return self.random.choice((DROP, DROP_AFTER))
        return super().action_for(api)

    @property
    def is_up(self) -> bool:
        """Does it listen?"""
        return self._server is not None

    def fall_behind(self) -> None:
        """From now on it hears nothing of the others."""
        if self.stale is None:
            parts = [(t.topic_id, n, log) for t in self.topics.values() for n, log in enumerate(t.logs)]
            self.stale = {(topic_id, n): (log.leader, log.leader_epoch) for topic_id, n, log in parts}
            self.ends = {(topic_id, n): log.end for topic_id, n, log in parts}
            self.fresh.clear()

    def catch_up(self, index: int) -> None:
        """It knows what the others know."""
        self.stale, self.index = None, index
        self.fresh.set()
        self.changed()

    def leadership(self, topic_id: int, partition: int) -> Leadership:
        """As it knows it."""
        if self.stale is not None and (topic_id, partition) in self.stale:
            return self.stale[topic_id, partition]
        log = self.log_of(topic_id, partition)
        return log.leader, log.leader_epoch

    def log_of(self, topic_id: int, partition: int) -> FakeLog:
        """The one log."""
        for topic in self.topics.values():
            if topic.topic_id == topic_id:
                return topic.logs[partition]
        raise UnknownTopicId(f"there is no topic of id {topic_id}")

    # -- APIs ---------------------------------------------------------------------------------------------

    async def handle(self, api: apis.Api, message: m.Message, payload: memoryview) -> Answer | None:
        if api is apis.PRODUCE and self.stale is not None and isinstance(message, m.ProduceRequest):
            return await self._produce_behind(message)
        return await super().handle(api, message, payload)

    async def _produce_behind(self, message: m.ProduceRequest) -> Answer | None:
        """A leader of the past: nothing of it lasts, nobody is told before it hears of the new one."""
        if message.acks == 1:
            lease = error_fields(LeaseExpired("cut off"))
            return m.ProduceResponse([m.ProduceResult(**lease) for _ in message.partitions]), ()
        await self.fresh.wait()
        unknown = error_fields(NotLeader("the leader has changed", {"outcome": "unknown"}))
        return m.ProduceResponse([m.ProduceResult(**unknown) for _ in message.partitions]), ()

    def _info(self, name: str) -> m.TopicInfo:
        info = super()._info(name)
        for part in info.partitions:
            leader, part.leader_epoch = self.leadership(info.topic_id, part.partition)
            part.leader = leader or None
            part.why = "" if leader else "nobody may lead"
        return info

    def _log(self, ref: m.PartitionRef) -> FakeLog:
        leader, epoch = self.leadership(ref.topic_id, ref.partition)
        if leader != self.broker_id:
            at = self.members.get(leader)
            where = {"host": "127.0.0.1", "port": at.port} if at is not None else {}
            raise NotLeader(
                f"broker {self.broker_id} does not lead it", {"leader": leader or None, "leader_epoch": epoch} | where
            )
        asked = getattr(ref, "leader_epoch", -1)
        if 0 <= asked < epoch:
            raise FencedLeaderEpoch(details={"leader_epoch": epoch})
        if asked > epoch:
            raise NotReady(details={"leader_epoch": epoch})
        return self.log_of(ref.topic_id, ref.partition)

    def _fetch_now(self, message: m.FetchRequest) -> tuple[list[m.FetchResult], list[bytes]]:
        results, payload = super()._fetch_now(message)
        if self.stale is None:
            return results, payload
        known: list[bytes] = []
        at = 0
        for part, result in zip(message.partitions, results, strict=True):
            data = payload[at] if result.size else b""
            at += bool(result.size)
            if result.error:
                continue
            end = self.ends.get((part.topic_id, part.partition), 0)  # it has no more than there was then
            result.lease = False
            result.high_watermark = end
            if part.offset >= end:
                result.size = 0
            elif data:
                known.append(data)
        return results, known


class FakeCluster:
    """A cluster; `seed` decides what is left to chance."""

    def __init__(self, brokers: int = 3, *, seed: int = 0) -> None:
        self.random = Random(seed)
        self.brokers: dict[int, ClusterBroker] = {}
        self.index = 100
        for broker_id in range(1, brokers + 1):
            beside = self.brokers[1] if self.brokers else None
            self.brokers[broker_id] = ClusterBroker(broker_id, beside)
        self.topics = self.brokers[1].topics
        self._tasks: set[asyncio.Task[None]] = set()

    async def __aenter__(self) -> FakeCluster:
        for broker in self.brokers.values():
            await broker.listen()
            broker.index = self.index
        return self

    async def __aexit__(self, *_: object) -> None:
        for task in list(self._tasks):
            task.cancel()
        for broker in self.brokers.values():
            broker.resume()
            await broker.stop()

    def lose_answers(self, probability: float) -> None:
        """From now on."""
        for broker in self.brokers.values():
            broker.lost_answers, broker.random = probability, self.random

    @property
    def bootstrap(self) -> list[str]:
        """All addresses."""
        return [broker.address for broker in self.brokers.values()]

    def add_topic(self, name: str, partitions: int, *, leaders: Sequence[int] = ()) -> None:
        """Leaders are spread, or as told."""
        topic = self.brokers[1].add_topic(name, partitions)
        for n, log in enumerate(topic.logs):
            log.leader = leaders[n] if leaders else 1 + n % len(self.brokers)
        self._news()

    def log(self, partition: int, topic: str = "t") -> FakeLog:
        """The one log of a partition."""
        return self.topics[topic].logs[partition]

    def lead(self, partition: int, broker: int, topic: str = "t") -> None:
        """A new leader (0 = none) of a new epoch."""
        log = self.log(partition, topic)
        log.leader = broker
        log.leader_epoch += 1
        self._news()

    def _news(self) -> None:
        self.index += 1
        for broker in self.brokers.values():
            if broker.stale is None:
                broker.index = self.index
                broker.changed()

    def fail_over(self, broker_id: int) -> None:
        """Others lead what it has led."""
        others = [b for b, broker in self.brokers.items() if b != broker_id and broker.is_up and broker.stale is None]
        for name, topic in self.topics.items():
            for n, log in enumerate(topic.logs):
                if log.leader == broker_id:
                    self.lead(n, self.random.choice(others) if others else 0, name)

    # -- what happens to brokers --------------------------------------------------------------------------

    async def kill(self, broker_id: int) -> None:
        """kill -9: connections are reset, new ones refused."""
        broker = self.brokers[broker_id]
        broker.resume()
        await broker.stop()

    async def restart(self, broker_id: int) -> None:
        """On the same port."""
        broker = self.brokers[broker_id]
        await broker.listen(broker.port)
        self._soon_fresh(broker)

    def pause(self, broker_id: int) -> None:
        """SIGSTOP: the kernel still takes connections and bytes."""
        broker = self.brokers[broker_id]
        broker.fall_behind()
        broker.pause()

    def resume(self, broker_id: int) -> None:
        """SIGCONT: what the kernel kept is served, at first with what was known before."""
        broker = self.brokers[broker_id]
        broker.resume()
        self._soon_fresh(broker)

    def cut(self, broker_id: int) -> None:
        """Its clients reach it, the other brokers do not."""
        self.brokers[broker_id].fall_behind()

    def heal(self, broker_id: int) -> None:
        """The end of a cut."""
        self._soon_fresh(self.brokers[broker_id])

    def _soon_fresh(self, broker: ClusterBroker) -> None:
        async def later() -> None:
            await asyncio.sleep(CATCH_UP_SECONDS)
            if broker.is_up and not broker.is_paused:
                broker.catch_up(self.index)

        task = asyncio.get_running_loop().create_task(later())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def values(self, partition: int, topic: str = "t") -> list[bytes]:
        """What is in the log."""
        return [record.value or b"" for record in self.log(partition, topic).records()]


def is_unknown(error: FlyqError | None) -> bool:
    """Did the client say that it does not know?"""
    return error is not None and error.details.get("outcome") == "unknown"
