"""Faults, operator actions, and the final phase in which all faults heal and the groups must recover."""

from __future__ import annotations

from collections.abc import Callable

from flyq.client.group.membership.member import State
from flyq.metadata.commands.commands import AddPartitions, Command, CreateTopic, DeleteTopic
from flyq.metadata.commands.group_commands import CreateOffsetsTopic, DeleteGroup, OffsetReset, ResetOffsets, SetGroup
from flyq.metadata.image.group_image import GroupState
from flyq.model.messages.group import ASSIGNED
from tests.sim.groups.broker import UP, Broker
from tests.sim.groups.consumer import Consumer, NonMember
from tests.sim.groups.oracle import require
from tests.sim.groups.world import World

GROUPS = (b"one", b"two \xff\x00", b"three")
NON_MEMBER_GROUP = b"alone"
SERVICE = b"service"
SERVICE_SECONDS = 10.0


class Faults:
    """Injects random faults. Each seed has its own weights (swarm testing)."""

    def __init__(self, world: World) -> None:
        self.world = world
        rng = world.rng
        self.profile = rng.choice(("mixed", "mixed", "shuffled", "failing over"))
        named = _PROFILES.get(self.profile, _FAULTS)
        self.weights = {name: rng.choice((0.0, 0.3, 1.0, 3.0)) if name in named else 0.0 for name in _FAULTS}
        self.weights["consumer starts"] = 2.0
        self.rate = rng.choice((0.3, 1.0, 3.0))
        self.names = 0

    def begin(self) -> None:
        world, rng = self.world, self.world.rng
        world.run_until(world.now + 10, lambda: all(b.state == UP for b in world.brokers.values()))
        world.commit(CreateOffsetsTopic(rng.choice((1, 2, 4))))
        world.commit(CreateTopic("a", rng.choice((1, 3, 6)), 1))
        world.commit(CreateTopic("b", 2, 1))
        world.loss = rng.choice((0.0, 0.02, 0.15))
        world.duplicate_rate = rng.choice((0.0, 0.05, 0.3))
        world.late = rng.choice((0.0, 0.02, 0.1))
        world.delay = rng.choice((0.002, 0.002, 0.02, 0.2))
        if self.profile == "shuffled":
            world.duplicate_rate, world.late, self.rate = 0.3, 0.1, 3.0
        world.proposal_loss = rng.choice((0.0, 0.02, 0.1))
        world.proposal_duplicate_rate = rng.choice((0.0, 0.1, 0.3))
        world.snapshot_rate = rng.choice((0.0, 0.05, 0.5))
        for name in range(2):
            world.non_members.append(NonMember(world, name, NON_MEMBER_GROUP))
        for _ in range(rng.choice((2, 4))):
            self.consumer_starts()
        world.after(1.0, self.configure)
        world.after(1.0, self.next_fault)

    def configure(self) -> None:
        """Give each group a short session once it exists, so that more sessions expire."""
        world = self.world
        groups = world.consensus.image.groups
        if world.healing or groups is None:
            return
        world.after(3.0, self.configure)
        for group in GROUPS:
            state = groups.group(group)
            if state is not None and "session.timeout.ms" not in state.configs:
                session = str(world.rng.choice((3_000, 6_000, 12_000)))
                self._as_coordinator(
                    group, lambda leader_epoch, group=group, s=session: SetGroup(
                        leader_epoch, group, {"session.timeout.ms": s, "heartbeat.interval.ms": "700"})
                )  # fmt: skip

    def next_fault(self) -> None:
        world, rng = self.world, self.world.rng
        if world.healing:
            return
        world.after(rng.expovariate(self.rate), self.next_fault)
        names = [name for name, weight in self.weights.items() if weight]
        name = rng.choices(names, [self.weights[n] for n in names])[0]
        world.trace("fault", name)
        world.count(f"fault: {name}")
        getattr(self, name.replace(" ", "_"))()

    # -- brokers ----------------------------------------------------------------------------------------------

    def _broker(self) -> Broker:
        return self.world.rng.choice(list(self.world.brokers.values()))

    def broker_dies(self) -> None:
        """A broker that restarts at once registers again before it is fenced, and so remains a coordinator (O4)."""
        rng = self.world.rng
        self.world.kill(self._broker(), power=rng.random() < 0.4, restart_after=rng.choice((0.0, 0.1, 1.0, 6.0, 20.0)))

    def broker_pauses(self) -> None:
        broker = self._broker()
        broker.paused_until = max(broker.paused_until, self.world.now + self.world.rng.choice((0.3, 1.2, 3.0, 10.0)))

    def broker_is_cut_off(self) -> None:
        """Isolate a broker, usually a coordinator, from Raft. Its clients still reach it."""
        broker, groups = self._broker(), self.world.consensus.image.groups
        if groups is not None and self.world.rng.random() < 0.7:
            coordinator = groups.partition_of(self.world.rng.choice(GROUPS[:2])).coordinator
            broker = self.world.brokers.get(coordinator or 0, broker)
        broker.isolated_until = self.world.now + self.world.rng.choice((0.5, 1.6, 4.0, 10.0, 25.0))

    # -- consumers --------------------------------------------------------------------------------------------

    def _consumer(self) -> Consumer | None:
        alive = [c for c in self.world.consumers if not c.dead]
        return self.world.rng.choice(alive) if alive else None

    def consumer_starts(self) -> None:
        world, rng = self.world, self.world.rng
        alive = [c for c in world.consumers if not c.dead]
        if len(alive) >= 7:
            return
        group = rng.choice(GROUPS[:2] if rng.random() < 0.9 else GROUPS)
        instance = rng.choice((b"i1", b"i2")) if rng.random() < 0.25 else None
        topics = ["a"] if rng.random() < 0.6 else ["a", "b"]
        self.start(group, topics, instance)

    def start(self, group: bytes, topics: list[str], instance: bytes | None) -> Consumer:
        self.names += 1
        self.world.consumers.append(Consumer(self.world, self.names, group, topics, instance))
        return self.world.consumers[-1]

    def consumer_dies(self) -> None:
        consumer = self._consumer()
        if consumer is not None:
            consumer.dead = True

    def static_member_restarts(self) -> None:
        """The old process is killed, or lives on without reaching the coordinator."""
        world = self.world
        alive = [c for c in world.consumers if not c.dead]
        static = [c for c in alive if c.instance is not None]
        if not static:
            self.start(world.rng.choice(GROUPS[:2]), ["a"], b"i1")
            return
        old = world.rng.choice(static)
        old.dead = len(alive) >= 7 or world.rng.random() < 0.5
        old.outage = (world.now, world.now + world.rng.choice((4.0, 8.0, 25.0)))
        self.start(old.group, old.member.topics, old.instance)

    def consumer_pauses(self) -> None:
        consumer = self._consumer()
        if consumer is not None:
            until = self.world.now + self.world.rng.choice((0.5, 2.0, 5.0, 15.0, 60.0))
            consumer.paused_until = max(consumer.paused_until, until)  # never shorten an earlier pause

    def consumer_is_cut_off(self) -> None:
        """Delay a consumer's responses, and drop its requests shortly afterwards."""
        consumer, now = self._consumer(), self.world.now
        if consumer is not None:
            consumer.outage = (now + 3.0, now + self.world.rng.choice((6.0, 25.0)))

    def consumer_stalls(self) -> None:
        """Block a consumer's poll loop. Its heartbeats continue."""
        consumer = self._consumer()
        if consumer is not None:
            consumer.stalled_until = self.world.now + self.world.rng.choice((2.0, 10.0, 40.0))

    def consumer_leaves(self) -> None:
        consumer = self._consumer()
        if consumer is not None and consumer.paused_until <= self.world.now:
            static = self.world.rng.random() < 0.7
            consumer.positions.clear()
            consumer.revoking.clear()
            if not static or consumer.instance is None:
                consumer.member.released(list(consumer.member.owned), self.world.now)
            else:
                consumer.member.releasing |= consumer.member.owned
            consumer.member.leave(self.world.now, static=static)

    def consumer_subscribes(self) -> None:
        consumer = self._consumer()
        if consumer is not None and consumer.paused_until <= self.world.now:
            consumer.member.subscribe(self.world.rng.choice((["a"], ["a", "b"], ["b"])), self.world.now)

    # -- operators --------------------------------------------------------------------------------------------

    def _as_coordinator(self, group: bytes, make: object) -> None:
        """Have the group's coordinator propose a command, with the leader epoch in that broker's image."""
        groups = self.world.consensus.image.groups
        assert groups is not None
        broker = self.world.brokers.get(groups.partition_of(group).coordinator or 0)
        if broker is not None and broker.image.groups is not None and callable(make):
            command: Command = make(broker.image.groups.partition_of(group).leader_epoch)
            broker.propose(command)

    def offsets_are_reset(self) -> None:
        world, rng = self.world, self.world.rng
        group = rng.choice((*GROUPS, NON_MEMBER_GROUP, NON_MEMBER_GROUP))
        keys = world.keys("a")
        if keys:
            key = rng.choice(keys[:2])
            offset = rng.choice((None, 0, rng.randint(0, 50)))
            reset = OffsetReset(*key, offset, 1)
            self._as_coordinator(
                group, lambda leader_epoch: ResetOffsets(leader_epoch, group, [reset], world.wall_ms())
            )

    def group_is_deleted(self) -> None:
        world = self.world
        group = world.rng.choice((*GROUPS, NON_MEMBER_GROUP))
        self._as_coordinator(group, lambda leader_epoch: DeleteGroup(leader_epoch, group, world.wall_ms()))

    def member_is_fenced(self) -> None:
        consumer = self._consumer()
        groups = self.world.consensus.image.groups
        if consumer is None or groups is None:
            return
        broker = self.world.brokers.get(groups.partition_of(consumer.group).coordinator or 0)
        if broker is not None and broker.coordinator is not None and broker.paused_until <= self.world.now:
            broker.coordinator.fence(consumer.group, consumer.member.member_id, broker.moment())

    def assignor_changes(self) -> None:
        group = self.world.rng.choice(GROUPS)
        name = self.world.rng.choice(("range", "uniform", "sticky"))
        self._as_coordinator(group, lambda leader_epoch: SetGroup(leader_epoch, group, {"assignor": name}))

    def topic_grows(self) -> None:
        count = len(self.world.keys("a"))
        if 0 < count < 9:
            self.world.commit(AddPartitions(self.world.keys("a")[0][0], count + 1, count))

    def topic_is_recreated(self) -> None:
        world = self.world
        keys = world.keys("b")
        if keys:
            world.commit(DeleteTopic(keys[0][0], world.wall_ms()))
            world.after(world.rng.uniform(0.1, 5.0), world.commit, CreateTopic("b", world.rng.choice((1, 3)), 1))

    # -- the end ----------------------------------------------------------------------------------------------

    def heal(self) -> None:
        """End all faults, and check that every group becomes stable and commits within a bounded time."""
        world = self.world
        world.healing = True
        world.delay = 0.002
        world.loss = world.duplicate_rate = world.late = world.proposal_loss = world.proposal_duplicate_rate = 0.0
        for broker in world.brokers.values():
            broker.isolated_until = 0.0
            world.begin(broker)
        for consumer in world.consumers:
            consumer.stalled_until = 0.0
            consumer.outage = (0.0, 0.0)
        resume_times = [process.paused_until for process in (*world.brokers.values(), *world.consumers)]
        world.run_until(max(resume_times, default=0.0))
        alive = [c for c in world.consumers if not c.dead and c.member.state not in (State.LEAVING, State.LEFT)]
        names: set[tuple[bytes, bytes]] = set()
        for consumer in alive:  # two processes of one instance cannot both be members
            if consumer.instance is not None:
                if (consumer.group, consumer.instance) in names:
                    consumer.dead = True
                names.add((consumer.group, consumer.instance))
        is_stable = world.run_until(world.now + 200, self.is_stable)
        require(is_stable, "liveness: groups are not stable:", self.instability)
        still_faulty = world.delayed_until > world.now
        idle = self._idle_members()
        if idle and still_faulty:  # a delayed proposal can move partitions just before the check
            world.run_until(world.delayed_until)
            idle = self._idle_members()
        require(not idle, "liveness: nothing is committed by", idle)
        world.run_until(world.now + 5, self.applied)
        require(self.applied(), "liveness: a broker does not catch up")
        world.oracle.check_logs_and_snapshot()

    def _idle_members(self) -> list[bytes]:
        """Run for 20 s, and return the members that committed to none of the partitions that they then own."""
        world = self.world
        before = dict(world.oracle.acked)
        world.run_until(world.now + 20)
        advanced = {register for register, index in world.oracle.acked.items() if index > before.get(register, 0)}
        owners = [c for c in world.consumers if not c.dead and c.member.owned]
        return [c.member.member_id for c in owners if not any((c.group, k) in advanced for k in c.member.owned)]

    def check_service(self) -> None:
        """In a healed cluster: join, commit and a static restart each work in time while a coordinator stays dead."""
        world = self.world
        for client in (*world.consumers, *getattr(world, "kafka_clients", ())):
            client.dead = True
        for non_member in world.non_members:
            non_member.stopped = True
        member = self.start(SERVICE, ["a"], b"i")
        self._require_commit(member, "a new static member")
        coordinator = world.consensus.image.groups.partition_of(SERVICE).coordinator
        world.kill(world.brokers[coordinator], power=False, restart_after=1000.0)
        world.avoided_broker = coordinator
        joiner = self.start(SERVICE, ["a"], None)
        self._require_commit(member, "a member whose coordinator died", lambda: joiner.member.state is State.MEMBER)

        def balanced() -> bool:
            counts = [len(c.member.owned - c.member.releasing) for c in (member, joiner)]
            done = joiner.member.progress == (frozenset(["a"]), ASSIGNED)
            return done and sum(counts) == len(world.keys("a")) and max(counts) - min(counts) <= 1

        require(world.run_until(world.now + SERVICE_SECONDS, balanced), "service: the group is not rebalanced")
        if not member.member.owned:
            return
        member.dead = world.rng.random() < 0.5  # otherwise it lives on, but its heartbeats are lost
        member.outage = (world.now, float("inf"))
        restarted = self.start(SERVICE, ["a"], b"i")
        self._require_commit(restarted, "a restarted static member")
        require(restarted.member.owned == member.member.owned, "service: a static member lost its partitions")
        world.counts["static restart"] += 1

    def _require_commit(self, consumer: Consumer, description: str, joined: Callable[[], bool] = lambda: True) -> None:
        world, since = self.world, len(self.world.consensus.committed)
        consumer.delay = 0.1

        def has_committed() -> bool:
            offsets = (world.consensus.image.groups.group(SERVICE) or GroupState()).offsets
            entries = [e for e in offsets.values() if e.index > since]
            return joined() and any(e.member.rpartition(b"c")[2].startswith(b"%d-" % consumer.name) for e in entries)

        require(
            world.run_until(world.now + SERVICE_SECONDS, has_committed),
            "service: no join or commit in time for",
            description,
        )

    instability = ""

    def applied(self) -> bool:
        return all(b.applied == len(self.world.consensus.committed) for b in self.world.brokers.values())

    def is_stable(self) -> bool:
        """Whether the members are exactly the running consumers, and each subscribed partition has an active owner."""
        world = self.world
        groups = world.consensus.image.groups
        assert groups is not None
        for group in GROUPS:
            state = groups.group(group) or GroupState()
            alive = {c.member.member_id: c for c in world.consumers if not c.dead and c.group == group}
            if set(state.members) != set(alive):
                self.instability = f"{group!r}: members {sorted(state.members)}, alive {sorted(alive)}"
                return False
            subscribed = {key for c in alive.values() for name in c.member.topics for key in world.keys(name)}
            owned = [key for c in alive.values() for key in c.member.owned - c.member.releasing]
            if sorted(subscribed) != sorted(owned):
                self.instability = f"{group!r}: {sorted(subscribed)} wanted, {sorted(owned)} owned"
                return False
            if any(p.next is None for c in alive.values() for p in c.positions.values()):
                self.instability = f"{group!r}: a committed offset is not known"
                return False
        return True


_FAULTS = (
    "broker dies", "broker pauses", "broker is cut off", "consumer starts", "consumer dies",
    "consumer pauses", "consumer is cut off", "consumer stalls", "consumer leaves", "consumer subscribes",
    "offsets are reset", "static member restarts",
    "group is deleted", "member is fenced", "assignor changes", "topic grows", "topic is recreated",
)  # fmt: skip
_PROFILES = {
    "shuffled": ("consumer starts", "consumer leaves", "consumer subscribes", "assignor changes", "topic grows"),
    "failing over": (
        "broker dies", "broker pauses", "broker is cut off", "consumer starts", "consumer pauses",
        "assignor changes", "consumer dies", "consumer is cut off", "static member restarts",
    ),
}  # fmt: skip
