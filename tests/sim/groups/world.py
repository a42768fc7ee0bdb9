"""A simulated cluster with consumer groups: an event heap in simulated time. The same seed gives the same trace."""

from __future__ import annotations

import heapq
import random
from collections import Counter, deque
from collections.abc import Callable
from typing import Any
from zlib import crc32

from flyq.metadata.commands.commands import Command
from flyq.metadata.commands.reply import Reply
from flyq.replica.core.lease import BrokerHeartbeat
from flyq.replica.liveness.sessions import TICK_SECONDS, Sessions
from tests.sim.groups.broker import DOWN, Broker
from tests.sim.groups.consensus import Consensus
from tests.sim.groups.consumer import Consumer, Stranger
from tests.sim.groups.oracle import Oracle

DEEP_EVERY = 150
START_WALL = 1_700_000_000_000


class Judge:
    """Raft's leader as B5 has it: hears heartbeats, fences who is silent. Sometimes another one takes its place."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.sessions = Sessions(0, world.now)
        world.after(TICK_SECONDS, self.tick)

    def send_beat(self, broker: Broker, beat: BrokerHeartbeat) -> None:
        life = broker.life
        for delay in self.world.delays():
            self.world.after(delay, self.heard, broker, life, beat)

    def heard(self, broker: Broker, life: int, beat: BrokerHeartbeat) -> None:
        if broker.cut():
            return
        self.sessions.record_heartbeat(broker.id, beat, self.world.now)
        for delay in self.world.delays():
            self.world.after(delay, broker_answered, broker, life, beat)

    def tick(self) -> None:
        world = self.world
        world.after(TICK_SECONDS, self.tick)
        if not world.healing and world.rng.random() < 0.001:
            self.sessions = Sessions(0, world.now)
        for broker in world.brokers.values():
            if broker.state == DOWN:
                self.sessions.refused(broker.id, world.now)
        for command in self.sessions.tick(world.consensus.image, world.now):
            world.commit(command)


def broker_answered(broker: Broker, life: int, beat: BrokerHeartbeat) -> None:
    if broker.life == life and not broker.cut():
        broker.lease.acknowledged(beat.number)


class World:
    """See the module. `steps` counts what was applied, asked, handed out or broken."""

    broker_type = Broker
    oracle_type = Oracle

    def __init__(self, seed: int, brokers: int = 3) -> None:
        self.seed = seed
        self.rng = random.Random(seed)
        self.now = 100.0
        self.steps = 0
        self.counts: Counter[str] = Counter()
        self.events: list[tuple[float, int, Callable[..., None], tuple[Any, ...]]] = []
        self.sequence = 0
        self.ids = 0
        self.log: deque[str] = deque(maxlen=300)
        self.digest = 0
        self.healing = False
        self.delayed_until = 0.0
        """When the last proposal that was made before healing is committed."""
        self.avoided: int | None = None
        """A dead broker that clients no longer pick at random, as real clients avoid one that refuses connections."""
        self.loss = self.copies = self.late = 0.0
        self.delay = 0.002
        self.proposal_loss = self.proposal_copies = 0.0
        self.snapshot_rate = 0.02
        self.consensus = Consensus()
        self.oracle = self.oracle_type(self)
        self.consumers: list[Consumer] = []
        self.strangers: list[Stranger] = []
        self.brokers = {n: self.broker_type(self, n) for n in range(1, brokers + 1)}
        self.judge = Judge(self)
        for broker in self.brokers.values():
            broker.start()
        self.after(0.5, self.wake_appliers)

    # -- events -----------------------------------------------------------------------------------------------

    def at(self, when: float, call: Callable[..., None], *args: Any) -> None:
        self.sequence += 1
        heapq.heappush(self.events, (when, self.sequence, call, args))

    def after(self, delay: float, call: Callable[..., None], *args: Any) -> None:
        self.at(self.now + delay, call, *args)

    def wall_ms(self) -> int:
        return START_WALL + round(self.now * 1000)

    def next_event(self) -> None:
        when, _, call, args = heapq.heappop(self.events)
        owner = getattr(call, "__self__", None)
        if owner is None and args and call is broker_answered:
            owner = args[0]
        paused = getattr(owner, "paused_until", 0.0)
        if paused > when:  # in any order when it wakes up
            self.at(paused + 0.001 * self.rng.random(), call, *args)
            return
        self.now = when
        call(*args)

    def run(self, steps: int) -> None:
        until = self.steps + steps
        while self.steps < until:
            self.next_event()

    def run_until(self, when: float, done: Callable[[], bool] | None = None) -> bool:
        look = self.now
        while self.now < when:
            self.next_event()
            if done is not None and self.now >= look:
                look = self.now + 0.5
                if done():
                    return True
        return done is not None and done()

    def count(self, what: str) -> None:
        self.counts[what] += 1
        self.steps += 1
        if self.steps % DEEP_EVERY == 0:
            self.oracle.deep()

    def trace(self, *what: Any) -> None:
        line = f"{self.now:.3f} {' '.join(str(part) for part in what)}"
        self.log.append(line[:400])
        self.digest = crc32(line.encode(), self.digest)

    # -- messages ---------------------------------------------------------------------------------------------

    def delays(self) -> list[float]:
        """When copies of a message arrive; some come very late, and out of order."""
        rng = self.rng
        if rng.random() < self.loss:
            return []
        delay = self.delay * (0.2 + rng.expovariate(1.0))
        if rng.random() < self.late:
            delay = rng.expovariate(1 / rng.choice((0.3, 3.0, 20.0)))
        times = [delay]
        if rng.random() < self.copies:
            times.append(delay + rng.expovariate(1 / rng.choice((0.1, 2.0, 15.0))))
        return times

    def any_broker(self) -> int:
        return self.rng.choice([broker for broker in self.brokers if broker != self.avoided])

    def find(self, group: bytes) -> tuple[int | None, int]:
        """FindCoordinator, as some broker knows it."""
        groups = self.brokers[self.any_broker()].image.groups
        if groups is None:
            return None, 0
        partition = groups.partition_of(group)
        return partition.coordinator, partition.leader_epoch

    def broker_call(self, broker_id: int, what: str, *args: Any) -> None:
        """A request: its copies may arrive at another life of the broker."""
        for delay in self.delays():
            self.after(delay, self._arrive, self.brokers[broker_id], what, args)

    def _arrive(self, broker: Broker, what: str, args: tuple[Any, ...]) -> None:
        if broker.state == DOWN:
            return
        if broker.paused_until > self.now:
            self.at(broker.paused_until, self._arrive, broker, what, args)
            return
        getattr(broker, what)(*args)

    def client_call(self, call: Callable[..., None], *args: Any) -> None:
        """An answer."""
        for delay in self.delays():
            self.after(delay, call, *args)

    # -- consensus --------------------------------------------------------------------------------------------

    def propose(self, broker: Broker, command: Command, told: Callable[[int, Reply], None] | None) -> None:
        """It may be lost, late, repeated, or committed without the proposer hearing of it (R6)."""
        rng, life = self.rng, broker.life
        if broker.cut() or rng.random() < self.proposal_loss:
            return
        delay = 0.003 * (0.2 + rng.expovariate(1.0))
        if rng.random() < self.late:
            delay = rng.expovariate(1 / rng.choice((0.3, 3.0)))
        heard = told if rng.random() >= self.proposal_loss else None
        self.after(delay, self.commit, command, broker, life, heard)
        if rng.random() < self.proposal_copies:
            delay += rng.expovariate(1 / rng.choice((0.1, 2.0, 15.0)))
            self.after(delay, self.commit, command)
        if not self.healing:
            self.delayed_until = max(self.delayed_until, self.now + delay)

    def commit(
        self,
        command: Command,
        broker: Broker | None = None,
        life: int = 0,
        told: Callable[[int, Reply], None] | None = None,
    ) -> None:
        outcome = self.consensus.commit(command)
        index = len(self.consensus.committed)
        self.trace("commit", index, command, outcome.reply.message)
        self.count("commit")
        self.oracle.committed(command, outcome)
        if broker is not None and told is not None:
            broker.confirm(life, index, told)
        for each in self.brokers.values():
            if each.state != DOWN:
                self.after(0.003 * (0.2 + self.rng.expovariate(1.0)), each.apply_next, each.life)

    def wake_appliers(self) -> None:
        """Who was cut off, or began again, catches up."""
        self.after(0.05, self.wake_appliers)
        for broker in self.brokers.values():
            if broker.state != DOWN and not broker.cut() and broker.paused_until <= self.now:
                for _ in range(min(30, len(self.consensus.committed) - broker.applied)):
                    self.after(self.rng.random() * 0.05, broker.apply_next, broker.life)

    # -- topics -----------------------------------------------------------------------------------------------

    def keys(self, name: str) -> list[tuple[int, int]]:
        topic = self.consensus.image.topic(name)
        return [(topic.topic_id, p.partition) for p in topic.partitions] if topic else []

    # -- lives ------------------------------------------------------------------------------------------------

    def kill(self, broker: Broker, *, power: bool, back_in: float) -> None:
        if broker.state == DOWN:
            return
        self.trace("power cut" if power else "kill", broker.id)
        broker.stop()
        broker.paused_until = 0.0
        if power:
            broker.power_cut()
        self.after(back_in, self.begin, broker)

    def begin(self, broker: Broker) -> None:
        if broker.state == DOWN:
            broker.start()
