"""Topic creation responds only when the new partitions accept writes."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any

import pytest

from flyq.broker.services.admin import serving_wait
from flyq.broker.services.admin.serving_wait import ServingWait
from flyq.metadata.commands.commands import (
    BrokerEndpoint,
    Command,
    CreateTopic,
    DemoteBroker,
    FenceBroker,
    MarkSlow,
    RegisterBroker,
    UnfenceBroker,
    encode_command,
)
from flyq.metadata.machine import MetadataMachine
from flyq.model import cbor
from flyq.model.errors import BrokerUnreachable, FlyqError, NotReady, PartitionOffline, RequestTimedOut
from flyq.model.ids import PartitionId
from flyq.replica.peers.calls import Method
from tests.support.metadata.cluster import MetadataCluster


class Waits:
    def __init__(self) -> None:
        self.served = asyncio.Event()
        self.requests: list[list[PartitionId]] = []
        self.offline: PartitionOffline | None = None

    async def wait_until_serving(self, partition_ids: Sequence[PartitionId], timeout: float) -> None:
        self.requests.append(list(partition_ids))
        if self.offline is not None:
            raise self.offline
        try:
            async with asyncio.timeout(timeout):
                await self.served.wait()
        except TimeoutError:
            raise RequestTimedOut("not served yet") from None


class World:
    """Brokers 1 to 3; broker 1 waits."""

    def __init__(self) -> None:
        self.machine = MetadataMachine("c")
        self.index = 0
        for broker in (1, 2, 3):
            self.apply(RegisterBroker(broker, 1, bytes(8), {"client": BrokerEndpoint("h", 1)}, tried=[(1, bytes(8))]))
        self.apply(CreateTopic("t", 3, 2))
        self.waits = {broker: Waits() for broker in (1, 2, 3)}
        self.sides = {b: ServingWait(b, self.waits[b], lambda: self.machine.image, self) for b in (1, 2, 3)}
        self.script: dict[int, list[FlyqError]] = {2: [], 3: []}
        self.calls = 0

    def apply(self, command: Command) -> None:
        self.index += 1
        self.machine.apply(self.index, encode_command(command)).reply.unwrap()

    async def call(
        self, peer: int, method: int, body: bytes, payload: Sequence[Any] = (), *, timeout: float
    ) -> tuple[bytes, memoryview]:
        assert method == Method.WAIT_SERVING
        self.calls += 1
        if self.script[peer]:
            raise self.script[peer].pop(0)
        head, _ = await self.sides[peer].handle_call(1, body, memoryview(b""))
        return head, memoryview(b"")

    async def wait(self, seconds: float) -> None:
        await self.sides[1].wait(4, 3, asyncio.get_running_loop().time() + seconds)


async def test_it_returns_when_the_last_replica_serves() -> None:
    world = World()
    task = asyncio.ensure_future(world.wait(5))
    world.waits[1].served.set()
    world.waits[2].served.set()
    await asyncio.wait([task], timeout=0.02)
    assert not task.done()
    world.waits[3].served.set()
    await task
    assert world.waits[3].requests == [[PartitionId(4, n) for n in range(3)]]


async def test_an_unreachable_broker_is_retried(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(serving_wait, "PAUSE_SECONDS", 0.001)
    world = World()
    for waits in world.waits.values():
        waits.served.set()
    world.script[2] = [BrokerUnreachable(), NotReady(), RequestTimedOut()]
    await world.wait(5)
    assert world.calls == 5


async def test_the_timeout_names_the_missing_brokers() -> None:
    world = World()
    for broker in (1, 2):
        world.waits[broker].served.set()
    world.script[3] = [BrokerUnreachable("no connection")] * 9
    with pytest.raises(RequestTimedOut, match="not all replicas on broker 3 are online yet: no connection"):
        await world.wait(0.05)


async def test_fenced_brokers_are_not_waited_for(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(serving_wait, "PAUSE_SECONDS", 0.001)
    world = World()
    for broker in (1, 2):
        world.waits[broker].served.set()
    world.script[3] = [BrokerUnreachable()] * 10_000
    task = asyncio.ensure_future(world.wait(5))
    await asyncio.wait([task], timeout=0.02)
    assert not task.done()
    world.apply(FenceBroker(3, 1))
    await task


async def test_a_live_broker_behind_a_failed_link_is_not_waited_for(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(serving_wait, "UNREACHABLE_SECONDS", 0.01)
    world = World()
    for broker in (1, 2):
        world.waits[broker].served.set()
    world.script[3] = [BrokerUnreachable()] * 10_000
    await world.wait(30)
    assert world.waits[2].requests and not world.waits[3].requests


class FarBehind:
    """Broker 3 accepts calls, but never learns of the new topic."""

    def __init__(self, command=None):
        self.cluster = MetadataCluster()
        if command:
            self.cluster.do(command)
        self.topic = self.cluster.create(partitions=2)
        local = Waits()
        local.served.set()
        self._serving = ServingWait(1, local, lambda: self.cluster.image, self)

    async def call(self, peer, method, body, *, timeout):
        if peer == 3:
            await asyncio.Event().wait()

    def remove_from_isr(self, *partitions):
        for partition in partitions:
            self.cluster.set_isr([1, 2], partition=partition)

    def start(self):
        deadline = asyncio.get_running_loop().time() + 60
        return asyncio.ensure_future(self._serving.wait(self.topic.topic_id, 2, deadline))


async def is_waiting(task):
    return not (await asyncio.wait([task], timeout=0.05))[0]


@pytest.fixture
def no_grace(monkeypatch):
    monkeypatch.setattr(serving_wait, "PAUSE_SECONDS", 0.001)
    monkeypatch.setattr(serving_wait, "DEMOTED_SECONDS", 0.0)


@pytest.mark.parametrize("demotion", [DemoteBroker(3, True), MarkSlow(3, 1, "cpu")])
async def test_a_demoted_broker_is_waited_for_only_while_writes_need_it(no_grace, demotion):
    world = FarBehind(demotion)
    task = world.start()
    world.remove_from_isr(0)
    assert await is_waiting(task)
    world.remove_from_isr(1)
    await asyncio.wait_for(task, 10)


async def test_a_demoted_broker_gets_time_to_learn_of_the_topic(no_grace, monkeypatch):
    monkeypatch.setattr(serving_wait, "DEMOTED_SECONDS", 60.0)
    world = FarBehind(DemoteBroker(3, True))
    world.remove_from_isr(0, 1)
    task = world.start()
    assert await is_waiting(task)
    task.cancel()


async def test_a_broker_that_is_not_demoted_is_waited_for_outside_the_isr(no_grace):
    world = FarBehind()
    world.remove_from_isr(0, 1)
    task = world.start()
    assert await is_waiting(task)
    world.cluster.do(DemoteBroker(3, True))
    await asyncio.wait_for(task, 10)


async def test_an_offline_leader_is_reported_but_not_an_offline_follower() -> None:
    world = World()
    world.waits[1].served.set()
    world.waits[2].offline = PartitionOffline("its disk is full")
    world.waits[3].served.set()
    with pytest.raises(PartitionOffline, match="its disk is full"):
        await world.wait(5)
    world.apply(FenceBroker(2, 1))
    world.apply(UnfenceBroker(2, 1))
    assert all(state.leader != 2 for state in world.machine.image.topics_by_id[4].partitions)
    await world.wait(5)
    assert len(world.waits[2].requests) == 2


async def test_concurrent_checks_are_bounded_and_all_have_a_deadline() -> None:
    world = World()
    end = asyncio.get_running_loop().time()
    waits = [
        asyncio.ensure_future(world.sides[1].wait(99, 1, end + 5)) for _ in range(serving_wait.MAX_CONCURRENT_WAITS)
    ]
    late = asyncio.ensure_future(world.sides[1].wait(99, 1, end + 0.02))
    with pytest.raises(RequestTimedOut):
        await late
    assert len(world.waits[1].requests) == serving_wait.MAX_CONCURRENT_WAITS
    more = asyncio.ensure_future(world.sides[1].wait(99, 1, end + 5))
    world.waits[1].served.set()
    await asyncio.gather(*waits, more)
    assert len(world.waits[1].requests) == serving_wait.MAX_CONCURRENT_WAITS + 1


async def test_a_standalone_broker_checks_locally() -> None:
    world = World()
    alone = ServingWait(1, world.waits[1], lambda: world.machine.image)
    world.waits[1].served.set()
    await alone.wait(4, 3, asyncio.get_running_loop().time() + 5)
    assert world.calls == 0


@pytest.mark.parametrize("fields", [[], [1, 1, 1], [2, 1, 1, 1], [1, 0, 1, 1], [1, 10**9, 1, 1], [1, 1, 0, 1],
                                    [1, 1, 1, 0], [1, 1, 1, 10**9], [1, 1, 1, "1"], [1, 1, 2**62, 1], "x"])  # fmt: skip
async def test_a_malformed_request_is_refused(fields: Any) -> None:
    world = World()
    with pytest.raises(FlyqError):
        await world.sides[2].handle_call(1, cbor.encode(fields), memoryview(b""))
    assert world.waits[2].requests == []
