"""The group simulation with Kafka clients (O6-O9, O11).

It adds a classic group, KIP-848 members among the native ones, and a group whose clients keep changing their protocol.
"""

from __future__ import annotations

from itertools import count
from typing import Any

from flyq.client.group.membership.member import State
from flyq.groups.classic.coordinator import ClassicCoordinator
from flyq.groups.handover import Handover
from flyq.groups.members import MemberResponse, Output, Wait
from flyq.metadata.commands.group_commands import CommitKafkaOffsets, KafkaCommit, KafkaOffset, SetClassicGroup
from flyq.metadata.image.group_image import GroupState
from flyq.model.errors import FlyqError, InconsistentGroupProtocol, InvalidRequest
from flyq.model.messages.kafka_group import JoinGroupResponse, SyncGroupResponse
from tests.sim.groups.broker import UP, Broker
from tests.sim.groups.faults import GROUPS, Faults
from tests.sim.groups.kafka_clients import ClassicClient, ConsumerClient, KafkaClient
from tests.sim.groups.oracle import Oracle, require
from tests.sim.groups.world import World

CLASSIC, MIXED, CHANGING = b"classic", GROUPS[0], b"changing"


class KafkaBroker(Broker):
    def nonce(self) -> bytes:
        """Unique to the process, like a real one: O6 and O9 rely on a new leader epoch after every restart."""
        return super().nonce() + b"%6d" % self.process_id

    def coordinate(self) -> None:
        super().coordinate()
        self.classic = ClassicCoordinator(self.id, self.image, self.moment(), self.world.unique_id)
        self.handover = Handover(self.coordinator, self.classic)
        self.commit_numbers = count()

    def metadata(self, delta: Any, topics: Any) -> None:
        super().metadata(delta, topics)
        self.classic.metadata(self.image, delta, self.moment())

    def tick(self, process_id: int) -> None:
        if process_id == self.process_id and self.state == UP:
            self.classic.tick(self.moment())
        super().tick(process_id)

    def flush(self) -> None:
        while self.state == UP and (
            outputs := [*self.coordinator.take(), *self.classic.take(), *self.handover.take(self.world.now)]
        ):
            for out in outputs:
                self._execute(out)

    def _execute(self, out: Output) -> None:
        if isinstance(out, Wait):
            self.world.oracle.check_wait(out, self.image.groups.group(out.group) or GroupState())
            self.handover.add(out, self.moment())
        elif isinstance(out, MemberResponse):
            self.world.oracle.check_not_refused(out.response)
            respond = out.token if callable(out.token) else self.responders.pop(out.token)
            respond(out.response)
        elif isinstance(out.command, SetClassicGroup):
            self.propose(out.command, lambda _, reply: self.applied_classic(out.command, reply))
        else:
            self._propose(out)

    def applied_classic(self, command: SetClassicGroup, reply: Any) -> None:
        if not reply.ok:
            self.classic.refused(command, reply.error(), self.moment())

    def serve(self, client: KafkaClient, api: str, request: Any, handle: Any) -> None:
        def respond(response: Any) -> None:
            self.world.oracle.check_response(request, response)
            self.world.client_call(client.receive, request, handle, response)

        if self.state != UP or client.in_flight is not request:
            return
        try:
            if api == "consumer_heartbeat":
                self.heartbeat(request, respond)
            elif api == "heartbeat":
                respond(self.classic.heartbeat(request, self.moment()))
            else:
                getattr(self.classic, api)(respond, request, self.moment())
        except FlyqError as error:
            self.world.oracle.check_not_refused(error)
            respond(error)
        self.flush()

    def kafka_commit(self, sender: Any, keys: Any) -> None:
        partition = self.image.groups.partition_of(sender[0]) if self.state == UP and self.image.groups else None
        if partition is not None and partition.coordinator == self.id:
            offsets = [KafkaOffset(*key, self.world.oracle.delivered_end.get((sender[0], key), 0)) for key in keys]
            commit = KafkaCommit(
                partition.leader_epoch, next(self.commit_numbers), *sender, self.world.wall_ms(), offsets
            )
            self.propose(CommitKafkaOffsets([commit]))
            if not self.world.healing and self.world.rng.random() < 0.1:  # late enough to outlast a failover
                self.world.after(self.world.rng.uniform(0, 8), self.world.commit, CommitKafkaOffsets([commit]))


class KafkaOracle(Oracle):
    def __init__(self, world: World) -> None:
        super().__init__(world)
        self.generations: set[tuple[bytes, int]] = set()
        self.assignments: dict[tuple[bytes, int], bytes] = {}
        self.last_commit: dict[Any, tuple[int, int]] = {}
        self.was_classic = False

    def committed(self, command: Any, outcome: Any) -> None:
        super().committed(command, outcome)
        if isinstance(command, SetClassicGroup) and outcome.records:
            self._stored(outcome.before.groups.group(command.group), outcome.after.groups.group(command.group))
        if outcome.after.groups is not None and (group := outcome.after.groups.group(CHANGING)) is not None:
            self._one_protocol(group)
        if isinstance(command, CommitKafkaOffsets):
            for written in (written for record in outcome.records for written in record.written):
                self._commit(command.commits[0], (written.topic_id, written.partition), outcome.before.groups)

    def _one_protocol(self, group: GroupState) -> None:
        is_classic = group.classic is not None
        for member in group.members.values():
            require((member.classic is not None) == is_classic, "O11: members of both protocols")
        self.world.counts["protocol change"] += is_classic != self.was_classic
        self.was_classic = is_classic

    def check_wait(self, wait: Wait, group: GroupState) -> None:
        """`group` is as the coordinator knows it. The liveness check would miss a wait that ends when it expires."""
        self.world.counts["waiting join"] += 1
        has_others = any((member.classic is not None) != wait.is_classic for member in group.members.values())
        is_static_classic = wait.is_classic and wait.instance is not None
        require(has_others or is_static_classic, "O11: a client waits, but no member uses the other protocol")

    def check_not_refused(self, response: Any) -> None:
        """All clients are consumers that send valid requests."""
        code = response.code if isinstance(response, FlyqError) else getattr(response, "error", 0)
        require(code not in (InconsistentGroupProtocol.code, InvalidRequest.code), "O11: a join is refused:", response)

    def _stored(self, old: GroupState | None, new: GroupState | None) -> None:
        for member_id, member in new.members.items() if new else ():
            number, assignment = new.classic.number, member.classic.assignment
            if old is not None and member_id in old.members:
                require(number >= old.classic.number, "O6: a generation went back")
            self.generations.add((member_id, number))
            if new.classic.phase == "stable":
                first = self.assignments.setdefault((member_id, number), assignment)
                require(first == assignment, "O6: two assignments in one generation")

    def _commit(self, commit: KafkaCommit, key: Any, groups: Any) -> None:
        require(commit.leader_epoch == groups.partition_of(commit.group).leader_epoch, "O9: an old coordinator commits")
        group = groups.group(commit.group) or GroupState()
        require(commit.member in group.members, "O9: a former member commits")
        if group.classic is not None:
            require(commit.generation == group.classic.number, "O9: a commit from another generation")
        else:
            require(group.members[group.owners.get(key, commit.member)].kafka, "O9: a native owner is overwritten")
        order = (commit.leader_epoch, commit.number)
        require(order > self.last_commit.get((commit.group, key), (0, -1)), "O9: commits are applied out of order")
        self.last_commit[commit.group, key] = order

    def check_response(self, request: Any, response: Any) -> None:
        if isinstance(response, JoinGroupResponse):
            stored = self.world.state(request.group).classic
            known = (response.member, response.generation.number) in self.generations
            require(
                known or stored is None or stored.number >= response.generation.number, "O6: an unstored generation"
            )
        if isinstance(response, SyncGroupResponse):
            stored = self.world.state(request.group).classic
            require(
                stored is None or (stored.number, stored.phase) != (request.generation, "syncing"),
                "O6: an unstored assignment",
            )
            first = self.assignments.setdefault((request.member, request.generation), response.assignment)
            require(first == response.assignment, "O6: two assignments in one generation")

    def _is_owner(self, client: KafkaClient) -> bool:
        """As in Kafka, a static classic member can be replaced while it is still running."""
        is_static_classic = isinstance(client, ClassicClient) and client.instance
        replaced = is_static_classic and client.member_id not in self.world.state(client.group).members
        return not client.dead and not replaced and self.world.now < client.session_until

    def check_owner(self, client: KafkaClient) -> None:
        for key in client.owned if self._is_owner(client) else ():
            self._no_kafka_owner(client, key)
            for native in self.world.consumers:
                if not native.dead and native.group == client.group and native.member.state is State.MEMBER:
                    owns = key in native.member.owned and self.world.now < native.member.delivers_until
                    require(not owns, "two owners:", key, client.member_id, native.member.member_id)

    def _check_single_owner(self, consumer: Any, key: Any, action: str) -> None:
        super()._check_single_owner(consumer, key, action)
        self._no_kafka_owner(consumer, key)

    def _no_kafka_owner(self, client: Any, key: Any) -> None:
        for other in self.world.kafka_clients:
            if key in other.owned and other is not client and other.group == client.group:
                require(not self._is_owner(other), "two owners:", key, "is still owned by", other.member_id)


class KafkaWorld(World):
    broker_type = KafkaBroker
    oracle_type = KafkaOracle

    def __init__(self, seed: int) -> None:
        self.kafka_clients: list[KafkaClient] = []
        super().__init__(seed)

    def unique_id(self) -> bytes:
        self.ids += 1
        return b"k%d" % self.ids

    def state(self, group: bytes) -> GroupState:
        return self.consensus.image.groups.group(group) or GroupState()


class KafkaFaults(Faults):
    classic_type = ClassicClient

    def begin(self) -> None:
        super().begin()
        self.weights |= {"kafka client starts": 3.0, "kafka client fails": 2.0, "consumer starts": 0.5}
        self.weights |= {"deploy starts a client": 3.0, "deploy stops the members": 1.0}
        for _ in range(4):
            self.kafka_client_starts()
        self._start_classic(CHANGING, b"s1")  # these two race for the empty group
        self._start_kip_848(CHANGING, self.world.rng.choice((b"s1", None)))

    def _running(self) -> list[KafkaClient]:
        return [client for client in self.world.kafka_clients if not client.dead]

    def kafka_client_starts(self) -> None:
        rng = self.world.rng
        if sum(client.group != CHANGING for client in self._running()) >= 7:
            return
        instance = rng.choice((b"s1", b"s2", None, None, None))
        if rng.random() < 0.5:
            self._start_classic(CLASSIC, instance)
        else:
            self._start_kip_848(MIXED, instance)

    def _start_classic(self, group: bytes, instance: bytes | None) -> None:
        client = self.classic_type(self.world, group, instance)
        client.cooperative = self.world.rng.random() < 0.5
        self.world.kafka_clients.append(client)

    def _start_kip_848(self, group: bytes, instance: bytes | None) -> None:
        client = ConsumerClient(self.world, group, instance)
        client.member_id = self.world.unique_id()
        self.world.kafka_clients.append(client)

    def _deployed(self) -> list[Any]:
        return [c for c in (*self._running(), *self.world.consumers) if c.group == CHANGING and not c.dead]

    def deploy_starts_a_client(self) -> None:
        """A classic client may have the instance id of either other kind."""
        rng = self.world.rng
        if len(self._deployed()) >= 4:
            return
        kind = rng.choice(("classic", "classic", "KIP-848", "native"))
        if kind == "classic":
            self._start_classic(CHANGING, rng.choice((b"s1", b"i1", None)))
        elif kind == "KIP-848":
            self._start_kip_848(CHANGING, rng.choice((b"s1", None)))
        else:
            self.start(CHANGING, ["a"], rng.choice((b"i1", None)))

    def deploy_stops_the_members(self) -> None:
        """Every client of the group's current protocol leaves or dies. Those that wait for them go on."""
        is_classic = self.world.state(CHANGING).classic is not None
        for client in self._deployed():
            if isinstance(client, ClassicClient) != is_classic:
                continue
            if isinstance(client, KafkaClient) and self.world.rng.random() < 0.7:
                client.leaving = True
            else:
                client.dead = True

    def heal(self) -> None:
        """The deploy ends too, so the clients that wait must join."""
        self.deploy_stops_the_members()
        super().heal()

    def kafka_client_fails(self) -> None:
        world, rng = self.world, self.world.rng
        if not self._running():
            return
        client, fault = rng.choice(self._running()), rng.choice(("dies", "leaves", "pauses", "is fenced"))
        client.dead, client.leaving = fault == "dies", client.leaving or fault == "leaves"
        if fault == "pauses":
            client.paused_until = max(client.paused_until, world.now + rng.choice((2.0, 8.0, 30.0)))
        broker = world.brokers.get(client.coordinator)
        if fault == "is fenced" and broker is not None and broker.state == UP:
            broker.coordinator.fence(client.group, client.member_id, broker.moment())

    def is_stable(self) -> bool:
        world = self.world
        for group in (*GROUPS, CLASSIC, CHANGING):
            native = [c for c in world.consumers if not c.dead and c.group == group]
            kafka = [c for c in self._running() if c.group == group]
            ids = {c.member.member_id for c in native} | {c.member_id for c in kafka}
            topics = {name for c in native for name in c.member.topics} | {"a" for _ in kafka}
            owned = [key for c in native for key in c.member.owned - c.member.releasing]
            owned += [key for c in kafka if c.paused_until < world.now for key in c.owned]
            self.instability = (
                f"{group!r}: members {sorted(world.state(group).members)}, running {sorted(ids)}, owned {owned}"
            )
            if ids != set(world.state(group).members) or sorted(owned) != sorted(
                k for t in topics for k in world.keys(t)
            ):
                return False
        return True
