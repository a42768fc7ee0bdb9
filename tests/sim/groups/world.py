"""A simulated cluster with consumer groups: an event heap in simulated time. The same seed gives the same trace."""

from __future__ import annotations

import heapq
import random
from collections import Counter, deque
from collections.abc import Callable
from typing import Any
from zlib import crc32

from flyq.metadata.commands.commands import Command
from flyq.metadata.commands.group_commands import ExpireOffsets
from flyq.metadata.commands.reply import Reply
from flyq.replica.core.lease import BrokerHeartbeat
from flyq.replica.liveness.sessions import TICK_SECONDS, Sessions
from tests.sim.groups.broker import DOWN, Broker
from tests.sim.groups.consensus import Consensus
from tests.sim.groups.consumer import Consumer, NonMember
from tests.sim.groups.oracle import Oracle

FULL_CHECK_INTERVAL = 150
START_WALL = 1_700_000_000_000


class LivenessMonitor:
    """The Raft leader's role in B5: records broker heartbeats and fences silent brokers. It occasionally fails over."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.sessions = Sessions(0, world.now)
        world.after(TICK_SECONDS, self.tick)

    def send_heartbeat(self, broker: Broker, heartbeat: BrokerHeartbeat) -> None:
        process_id = broker.process_id
        for delay in self.world.delays():
            self.world.after(delay, self.on_heartbeat, broker, process_id, heartbeat)

    def on_heartbeat(self, broker: Broker, process_id: int, heartbeat: BrokerHeartbeat) -> None:
        if broker.is_isolated():
            return
        self.sessions.record_heartbeat(broker.id, heartbeat, self.world.now)
        for delay in self.world.delays():
            self.world.after(delay, on_heartbeat_acknowledged, broker, process_id, heartbeat)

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


def on_heartbeat_acknowledged(broker: Broker, process_id: int, heartbeat: BrokerHeartbeat) -> None:
    if broker.process_id == process_id and not broker.is_isolated():
        broker.lease.acknowledged(heartbeat.number)


class World:
    """The cluster and its event loop. `steps` counts commands, requests, delivered records and faults."""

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
        self.avoided_broker: int | None = None
        """A dead broker that clients no longer pick at random, as real clients avoid one that refuses connections."""
        self.loss = self.duplicate_rate = self.late = 0.0
        self.delay = 0.002
        self.proposal_loss = self.proposal_duplicate_rate = 0.0
        self.snapshot_rate = 0.02
        self.consensus = Consensus()
        self.oracle = self.oracle_type(self)
        self.consumers: list[Consumer] = []
        self.non_members: list[NonMember] = []
        self.brokers = {n: self.broker_type(self, n) for n in range(1, brokers + 1)}
        self.liveness = LivenessMonitor(self)
        for broker in self.brokers.values():
            broker.start()
        self.after(0.5, self.catch_up_brokers)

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
        if owner is None and args and call is on_heartbeat_acknowledged:
            owner = args[0]
        paused = getattr(owner, "paused_until", 0.0)
        if paused > when:  # deferred events run in random order after the pause
            self.at(paused + 0.001 * self.rng.random(), call, *args)
            return
        self.now = when
        call(*args)

    def run(self, steps: int) -> None:
        until = self.steps + steps
        while self.steps < until:
            self.next_event()

    def run_until(self, when: float, done: Callable[[], bool] | None = None) -> bool:
        next_check = self.now
        while self.now < when:
            self.next_event()
            if done is not None and self.now >= next_check:
                next_check = self.now + 0.5
                if done():
                    return True
        return done is not None and done()

    def count(self, event: str) -> None:
        self.counts[event] += 1
        self.steps += 1
        if self.steps % FULL_CHECK_INTERVAL == 0:
            self.oracle.check_logs_and_snapshot()

    def trace(self, *parts: Any) -> None:
        line = f"{self.now:.3f} {' '.join(str(part) for part in parts)}"
        self.log.append(line[:400])
        self.digest = crc32(line.encode(), self.digest)

    # -- messages ---------------------------------------------------------------------------------------------

    def delays(self) -> list[float]:
        """Return the delay of each delivery of a message: none if it is lost, two if it is duplicated."""
        rng = self.rng
        if rng.random() < self.loss:
            return []
        delay = self.delay * (0.2 + rng.expovariate(1.0))
        if rng.random() < self.late:
            delay = rng.expovariate(1 / rng.choice((0.3, 3.0, 20.0)))
        times = [delay]
        if rng.random() < self.duplicate_rate:
            times.append(delay + rng.expovariate(1 / rng.choice((0.1, 2.0, 15.0))))
        return times

    def any_broker(self) -> int:
        return self.rng.choice([broker for broker in self.brokers if broker != self.avoided_broker])

    def find(self, group: bytes) -> tuple[int | None, int]:
        """Serve FindCoordinator from a random broker's image."""
        groups = self.brokers[self.any_broker()].image.groups
        if groups is None:
            return None, 0
        partition = groups.partition_of(group)
        return partition.coordinator, partition.leader_epoch

    def broker_call(self, broker_id: int, method: str, *args: Any) -> None:
        """Send a request. It may arrive after the broker has restarted."""
        for delay in self.delays():
            self.after(delay, self._arrive, self.brokers[broker_id], method, args)

    def _arrive(self, broker: Broker, method: str, args: tuple[Any, ...]) -> None:
        if broker.state == DOWN:
            return
        if broker.paused_until > self.now:
            self.at(broker.paused_until, self._arrive, broker, method, args)
            return
        getattr(broker, method)(*args)

    def client_call(self, call: Callable[..., None], *args: Any) -> None:
        """Send a response."""
        for delay in self.delays():
            self.after(delay, call, *args)

    # -- consensus --------------------------------------------------------------------------------------------

    def propose(self, broker: Broker, command: Command, on_applied: Callable[[int, Reply], None] | None) -> None:
        """Submit a proposal. It may be lost, delayed, duplicated, or committed without a reply to the proposer (R6)."""
        rng, process_id = self.rng, broker.process_id
        if broker.is_isolated() or rng.random() < self.proposal_loss:
            return
        delay = 0.003 * (0.2 + rng.expovariate(1.0))
        if rng.random() < self.late:
            delay = rng.expovariate(1 / rng.choice((0.3, 3.0)))
        callback = on_applied if rng.random() >= self.proposal_loss else None
        self.after(delay, self.commit, command, broker, process_id, callback)
        if self.proposal_duplicate_rate and isinstance(command, ExpireOffsets) and command.entries:
            # Expiries are too rare for a duplicate to reach by chance a group that has become active again (O4).
            delay += rng.uniform(0.0, 15.0)
            self.after(delay, self.commit, command)
        elif rng.random() < self.proposal_duplicate_rate:
            delay += rng.expovariate(1 / rng.choice((0.1, 2.0, 15.0)))
            self.after(delay, self.commit, command)
        if not self.healing:
            self.delayed_until = max(self.delayed_until, self.now + delay)

    def commit(
        self,
        command: Command,
        broker: Broker | None = None,
        process_id: int = 0,
        on_applied: Callable[[int, Reply], None] | None = None,
    ) -> None:
        outcome = self.consensus.commit(command)
        index = len(self.consensus.committed)
        self.trace("commit", index, command, outcome.reply.message)
        self.count("commit")
        self.oracle.committed(command, outcome)
        if broker is not None and on_applied is not None:
            broker.confirm(process_id, index, on_applied)
        for replica in self.brokers.values():
            if replica.state != DOWN:
                self.after(0.003 * (0.2 + self.rng.expovariate(1.0)), replica.apply_next, replica.process_id)

    def catch_up_brokers(self) -> None:
        """Let brokers that were isolated or restarted catch up."""
        self.after(0.05, self.catch_up_brokers)
        for broker in self.brokers.values():
            if broker.state != DOWN and not broker.is_isolated() and broker.paused_until <= self.now:
                for _ in range(min(30, len(self.consensus.committed) - broker.applied)):
                    self.after(self.rng.random() * 0.05, broker.apply_next, broker.process_id)

    # -- topics -----------------------------------------------------------------------------------------------

    def keys(self, name: str) -> list[tuple[int, int]]:
        topic = self.consensus.image.topic(name)
        return [(topic.topic_id, p.partition) for p in topic.partitions] if topic else []

    # -- restarts ---------------------------------------------------------------------------------------------

    def kill(self, broker: Broker, *, power: bool, restart_after: float) -> None:
        if broker.state == DOWN:
            return
        self.trace("power cut" if power else "kill", broker.id)
        broker.stop()
        broker.paused_until = 0.0
        if power:
            broker.power_cut()
        self.after(restart_after, self.begin, broker)

    def begin(self, broker: Broker) -> None:
        if broker.state == DOWN:
            broker.start()
