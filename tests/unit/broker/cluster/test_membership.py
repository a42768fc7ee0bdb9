"""Broker heartbeats and fencing (B5), with a manual clock."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any

import pytest

from flyq.broker.cluster.membership import Membership, decode_heartbeat
from flyq.metadata.commands.commands import (
    AlterIsr,
    BrokerEndpoint,
    Command,
    CreateTopic,
    ElectPreferred,
    FenceBroker,
    IsrProposal,
    RegisterBroker,
    UnfenceBroker,
    encode_command,
)
from flyq.metadata.image.image import PartitionState
from flyq.metadata.machine import MetadataMachine
from flyq.model import cbor
from flyq.model.errors import BrokerUnreachable, FlyqError, NotLeader
from flyq.replica.core.lease import Lease
from flyq.replica.peers.calls import Method
from tests.support.clock import ManualClock


class FakeNode:
    def __init__(self, node_id: int, leader: int | None, world: World) -> None:
        self.node_id, self.leads, self.certain = node_id, leader, True
        self.world, self.stuck_at = world, None

    def leader(self) -> int | None:
        return self.leads if self.leads != self.node_id or self.certain else None

    def is_leader(self) -> bool:
        return self.leads == self.node_id and self.certain

    def applied_index(self) -> int:
        return self.world.index if self.stuck_at is None else self.stuck_at


class World:
    """Membership of each broker, joined directly; nothing runs by itself."""

    def __init__(self, *brokers: int, leader: int = 1) -> None:
        self.clock = ManualClock()
        self.machine = MetadataMachine("c")
        self.index = 0
        self.proposed: list[Command] = []
        self.nodes = {b: FakeNode(b, leader, self) for b in brokers}
        self.members: dict[int, Membership] = {}
        self.leases: dict[int, Lease] = {}
        self.cut: set[int] = set()
        for broker, node in self.nodes.items():
            self.apply(RegisterBroker(broker, 1, bytes(8), {"client": BrokerEndpoint("h", 1)}, tried=[(1, bytes(8))]))
            calls = Calls(self, broker)
            self.members[broker] = Membership(
                node, calls, self.clock, lambda: self.machine.image, self.propose, preferred_seconds=20.0
            )

    def propose(self, command: Command) -> None:
        self.proposed.append(command)
        self.apply(command)

    def apply(self, command: Command) -> None:
        self.index += 1
        self.machine.apply(self.index, encode_command(command)).reply.unwrap()

    def live(self, *brokers: int) -> None:
        for broker in brokers:
            self.leases[broker] = Lease(1)
            self.members[broker].start_heartbeats(self.leases[broker])

    async def run(self, seconds: float, *running: int) -> list[Command]:
        """Ticks of 0.1 s of these brokers (default: all); what was proposed."""
        before = len(self.proposed)
        for _ in range(round(seconds * 10)):
            self.clock.advance(0.1)
            for broker in running or self.members:
                self.members[broker]._due = self.clock.monotonic()
                self.tick(broker)
            await settle()
        return self.proposed[before:]

    def tick(self, broker: int) -> None:
        member = self.members[broker]
        member._tick()
        assert member._timer is not None
        member._timer.cancel()

    def partition(self) -> PartitionState:
        return self.machine.image.topics_by_id[4].partitions[0]

    def held(self, broker: int) -> bool:
        return self.leases[broker].held(self.clock.monotonic())


async def settle() -> None:
    for _ in range(5):
        await asyncio.sleep(0)


class Calls:
    def __init__(self, world: World, sender: int) -> None:
        self.world, self.sender = world, sender

    async def call(
        self, peer: int, method: int, body: bytes, payload: Sequence[Any] = (), *, timeout: float
    ) -> tuple[bytes, memoryview]:
        assert method == Method.HEARTBEAT
        if {peer, self.sender} & self.world.cut:
            raise BrokerUnreachable()
        head, _ = await self.world.members[peer].handle_heartbeat(self.sender, body, memoryview(b""))
        return head, memoryview(b"")


async def test_live_brokers_hold_a_lease() -> None:
    world = World(1, 2, 3)
    world.live(1, 2, 3)
    assert await world.run(10) == []
    assert all(world.held(b) for b in (1, 2, 3))


async def test_a_silent_broker_is_fenced_after_its_lease_and_session_expire() -> None:
    world = World(1, 2, 3)
    world.live(1, 2, 3)
    await world.run(2)
    world.cut.add(3)
    assert await world.run(1.2) == []
    assert not world.held(3)
    assert await world.run(0.8) == [FenceBroker(3, 1)]
    assert world.held(2)


async def test_a_broker_that_resumes_heartbeats_is_unfenced() -> None:
    world = World(1, 2, 3)
    world.live(1, 2, 3)
    world.apply(FenceBroker(3, 1))
    assert UnfenceBroker(3, 1) in await world.run(1)


async def test_a_process_known_to_have_exited_is_fenced_at_once() -> None:
    world = World(1, 2, 3)
    world.live(1, 2, 3)
    await world.run(0.2)
    world.cut.add(3)
    world.members[1].peer_refused(3)
    assert await world.run(0.5) == [FenceBroker(3, 1)]


async def test_a_stalled_controller_reads_heartbeats_first_and_extends_every_session() -> None:
    world = World(1, 2, 3)
    world.live(1, 2, 3)
    await world.run(2)
    # the leader's process pauses for 5 s, so it receives no heartbeats
    world.clock.advance(5)
    world.tick(1)
    assert world.proposed == []
    world.cut.add(3)
    assert await world.run(1.3) == []
    assert await world.run(0.8) == [FenceBroker(3, 1)]


async def test_an_unconfirmed_leader_neither_responds_nor_fences() -> None:
    world = World(1, 2, 3)
    world.live(1, 2, 3)
    await world.run(1)
    world.nodes[1].certain = False
    with pytest.raises(NotLeader):
        world.members[1].handle_heartbeat(2, cbor.encode([1, 1, 1, 1]), memoryview(b""))
    with pytest.raises(NotLeader):
        world.members[2].handle_heartbeat(3, cbor.encode([1, 1, 1, 1]), memoryview(b""))
    world.cut.update((2, 3))
    assert await world.run(5) == []
    assert not any(world.held(b) for b in (1, 2, 3))


async def test_a_new_controller_waits_one_session() -> None:
    world = World(1, 2, 3)
    world.live(1, 2, 3)
    await world.run(1)
    world.cut.add(1)
    for node in world.nodes.values():
        node.leads = 2
    assert await world.run(1.3, 2, 3) == []
    assert await world.run(0.7, 2, 3) == [FenceBroker(1, 1)]


async def test_a_stopping_broker_sends_no_more_heartbeats() -> None:
    world = World(1, 2, 3)
    world.live(1, 2, 3)
    await world.run(1)
    world.members[3].stop_heartbeats()
    assert await world.run(2.0) == [FenceBroker(3, 1)]


async def test_preferred_replicas_lead_again_after_a_delay() -> None:
    world = World(1, 2, 3)
    world.live(1, 2, 3)
    world.apply(CreateTopic("t", 1, 3))
    first = world.partition().replicas[0]
    world.apply(FenceBroker(first, 1))
    world.apply(UnfenceBroker(first, 1))
    leader = world.partition().leader
    assert leader is not None and leader != first
    assert await world.run(40) == []  # it is not in sync
    state = world.partition()
    incarnations = {str(b): 1 for b in state.replicas}
    proposal = IsrProposal(4, 0, state.leader_epoch, state.partition_epoch, list(state.replicas), incarnations)
    world.apply(AlterIsr(leader, [proposal]))
    assert await world.run(15) == []
    assert [type(c) for c in await world.run(20)] == [ElectPreferred]
    assert world.partition().leader == first


async def test_the_timer_runs_by_itself_and_stops() -> None:
    world = World(1)
    member = world.members[1]
    member.start()
    assert member._timer is not None
    world.live(1)
    await member.stop()
    assert member._timer.cancelled()
    with pytest.raises(NotLeader):
        member.handle_heartbeat(1, cbor.encode([1, 1, 1, 1]), memoryview(b""))


@pytest.mark.parametrize("body", [b"", b"\xff", cbor.encode([1, 2, 3]), cbor.encode([2, 1, 1, 1]), cbor.encode(1),
                                  cbor.encode([1, -1, 1, 1]), cbor.encode([1, 2**62, 1, 1]),
                                  cbor.encode([1, "1", 1, 1]), cbor.encode([1, True, 1, 1])])  # fmt: skip
def test_an_invalid_heartbeat_is_refused(body: bytes) -> None:
    with pytest.raises(FlyqError):
        decode_heartbeat(body)


async def test_a_broker_that_stops_applying_metadata_loses_its_lease_and_is_fenced() -> None:
    world = World(1, 2, 3)
    world.live(1, 2, 3)
    world.nodes[3].stuck_at = world.index
    assert await world.run(20) == []  # nothing to apply
    world.apply(CreateTopic("t", 1, 3))
    assert await world.run(5.3) == []
    assert not world.held(3)
    assert await world.run(10) == [FenceBroker(3, 1)]
    world.nodes[3].stuck_at = None
    assert await world.run(1) == [UnfenceBroker(3, 1)]
    assert world.held(3)
