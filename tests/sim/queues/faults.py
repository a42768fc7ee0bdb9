"""The workload and the faults. Each seed draws a subset of both."""

from __future__ import annotations

from flyq.metadata.commands.group_commands import DeleteGroup, EndPause, OffsetReset, PauseGroup, ResetOffsets
from flyq.model.queues.share_pages import read_pages
from tests.sim.queues.broker import Broker
from tests.sim.queues.oracle import require
from tests.sim.queues.world import World

PLANNED = ("restart_broker", "stop_client", "slow_link")
FAULTS = (
    *PLANNED,
    "move_leader",
    "stall_leader",
    "pause_leader",
    "kill_broker",
    "kill_client",
    "pause_client",
    "expire_members",
    "reset",
    "delete_group",
    "recover",
    "retention",
    "compaction",
    "fail_letters",
    "fill_offsets",
    "snapshot",
    "cancel",
    "pause_queue",
)
_STUCK_SECONDS = 90
"""Enough for the first job of a queue to use all its attempts, each with the longest lock."""


class Faults:
    """Each fault is a method that takes a partition."""

    def __init__(self, world: World, focus: tuple[str, ...] = ()) -> None:
        self.world, self.rng = world, world.rng
        self._is_healed = False
        self._kinds = ["short"] * 24 + ["slow"] * 3 + ["hole"] * 2 + ["long"]
        self._faults = list(focus) or self.rng.sample(PLANNED, self.rng.randint(1, 2))
        if not world.draw.planned:
            world.noise = self.rng.choice((0, 0.2, 1, 1, 2))
            world.proposal_loss = self.rng.choice((0, 0.03, 0.1))
            self._kinds += self.rng.sample(["flaky", "failing", "rejected", "slow"] * 4, self.rng.randrange(13))
            self._faults = list(focus) or self.rng.sample(FAULTS, self.rng.randint(2, 10))
        self._fatal_jobs = self.rng.choice((1, 2, 4) if world.draw.planned else (0, 0, 1, 2))
        self._interval = self.rng.choice((0.4, 1.0, 2.0))
        world.after(0.1, self._produce)
        world.after(self.rng.random(), self._inject)

    def _produce(self) -> None:
        world, rng = self.world, self.rng
        if self._is_healed:
            return
        world.after(rng.expovariate(3), self._produce)
        for _ in range(rng.choice((1, 1, 2, 6))):
            is_fatal = self._fatal_jobs > 0 and rng.random() < 0.05
            self._fatal_jobs -= is_fatal
            world.append(rng.choice(world.partitions), "fatal" if is_fatal else rng.choice(self._kinds))
        for broker in world.brokers.values():
            broker.after(0, broker.serve)

    def _inject(self) -> None:
        if not self._is_healed:
            self.world.after(self.rng.expovariate(1 / self._interval), self._inject)
            fault, partition = self.rng.choice(self._faults), self.rng.choice(self.world.partitions)
            self.world.step(fault, partition)
            getattr(self, fault)(partition)

    def heal(self) -> None:
        """End the faults and the writes, and require every partition to drain.

        A full offsets partition stays full, and some proposals are still lost, because neither may stop a queue.
        """
        world = self.world
        self._is_healed, world.noise = True, 0
        world.advance(2)  # late proposals arrive
        least, deadline = None, 0.0
        while remaining := sum(self._remaining(partition) for partition in world.partitions):
            if least is None or remaining < least:
                least, deadline = remaining, world.now + _STUCK_SECONDS
            require(world.now < deadline, "the queue does not drain", [world.entry(p) for p in world.partitions])
            world.advance(0.3)
        for partition in world.partitions:
            world.oracle.check_entry(partition)

    def _remaining(self, partition: int) -> int:
        entry, end = self.world.entry(partition), len(self.world.log(partition).records)
        if entry is None or entry.leader_epoch < self.world.state(partition).recovery_epoch:
            return end + 1
        return abs(end - entry.offset)

    # -- brokers ----------------------------------------------------------------------------------------------

    def _leader(self, partition: int) -> Broker:
        return self.world.brokers[self.world.state(partition).leader]

    def move_leader(self, partition: int, lost_from: int | None = None) -> None:
        if alive := [number for number, broker in self.world.brokers.items() if broker.is_alive]:
            self.world.elect(partition, self.rng.choice(alive), lost_from)
            for client in self.world.clients:
                if self.rng.random() < 0.5:
                    client.find_leaders()

    def stall_leader(self, partition: int) -> None:
        """The leader has a backlog and keeps serving, but learns late that it was replaced."""
        leader = self._leader(partition)
        leader.applies_at = max(leader.applies_at, self.world.now + self.rng.uniform(0.5, 2.5))
        for _ in range(self.rng.choice((0, 8))):
            self.world.append(partition, self.rng.choice(("short", "slow")))
        self.world.after(self.rng.uniform(0, 0.3), self._depose, leader, partition)

    def _depose(self, leader: Broker, partition: int) -> None:
        leader.applies_at += self.rng.choice((0, 1.5))
        self.move_leader(partition)
        if "retention" in self._faults and self.rng.random() < 0.5:
            self.retention(partition)

    def pause_leader(self, partition: int) -> None:
        leader = self._leader(partition)
        leader.paused_until = max(leader.paused_until, self.world.now + self.rng.uniform(0.2, 2.5))
        if self.rng.random() < 0.5:
            self.move_leader(partition)

    def restart_broker(self, partition: int) -> None:
        leader = self._leader(partition)
        leader.after(0, leader.hand_over)
        leader.after(0.03, self._kill, leader, 0)

    def kill_broker(self, partition: int) -> None:
        if (leader := self._leader(partition)).is_alive:
            self._kill(leader, self.rng.random())

    def _kill(self, broker: Broker, detection: float) -> None:
        broker.kill()
        self.world.after(detection, self._fence, broker)
        self.world.after(self.rng.uniform(0.1, 1.5), self._start, broker)

    def _fence(self, broker: Broker) -> None:
        for partition in self.world.partitions:
            if self._leader(partition) is broker:
                self.move_leader(partition)

    def _start(self, previous: Broker) -> None:
        """A new incarnation never leads in an epoch of its predecessor (M1)."""
        for partition in self.world.partitions:
            if self._leader(partition) is previous:
                self.world.elect(partition, previous.number)
        self.world.brokers[previous.number] = Broker(self.world, previous.number)

    def snapshot(self, partition: int) -> None:
        self.world.machine.restore(self.world.machine.snapshot(), self.world.index)

    # -- clients and the group --------------------------------------------------------------------------------

    def stop_client(self, partition: int) -> None:
        if self.world.clients:
            self.rng.choice(self.world.clients).stop()

    def kill_client(self, partition: int) -> None:
        if self.world.clients:
            self.rng.choice(self.world.clients).kill()

    def pause_client(self, partition: int) -> None:
        if self.world.clients:
            client = self.rng.choice(self.world.clients)
            client.paused_until = max(client.paused_until, self.world.now + self.rng.uniform(0.2, 3))

    def slow_link(self, partition: int) -> None:
        """A native worker's responses take longer than most locks."""
        if self.world.clients:
            self.rng.choice(self.world.clients).slow_until = self.world.now + self.rng.uniform(0.5, 3)

    def expire_members(self, partition: int) -> None:
        """The sessions expire while their processes continue, and a consumer tries to take the empty group."""
        world = self.world
        for member in sorted(world.members()):
            world.leave(member)
        if (entry := world.entry(partition)) is not None and entry.share is not None:
            world.join(b"consumer", share=False)
            require(not len(world.members()), "Q12: a consumer joined a share group", entry)

    def reset(self, partition: int) -> None:
        world, end = self.world, len(self.world.log(partition).records)
        world.join(b"first").unwrap()  # in a group that never had a worker, O10 would apply
        self.expire_members(partition)
        entry = world.entry(partition)
        offset = self.rng.choice((None, end, max(0, end - 8), min(end, entry.offset) if entry else 0))
        resets = [OffsetReset(world.topic, partition, offset)]
        world.commit(ResetOffsets(world.coordinator_epoch, world.group, resets, world.wall_ms)).unwrap()
        if entry is not None or offset is not None:
            world.oracle.was_reset(partition, offset)

    def delete_group(self, partition: int) -> None:
        world = self.world
        self.expire_members(partition)
        world.commit(DeleteGroup(world.coordinator_epoch, world.group, world.wall_ms))
        for each in world.partitions:
            world.oracle.was_reset(each, None)
        world.configure()

    def pause_queue(self, partition: int) -> None:
        """An operator pauses the queue or a partition, and may reset that while the workers stay."""
        world = self.world
        topics = self.rng.choice(({}, {"jobs": (partition,)}))
        for_reset = self.rng.random() < 0.5
        reply = world.commit(PauseGroup(world.group, world.wall_ms, topics=topics, for_reset=for_reset))
        if reply.ok:
            world.after(self.rng.uniform(0.1, 3), self._end_pause, partition, world.index, for_reset)

    def _end_pause(self, partition: int, pause: int, for_reset: bool) -> None:
        """As with fencing, the reset does not wait for the running jobs."""
        world = self.world
        if for_reset and not self._is_healed and len(world.members()):
            offset = max(0, len(world.log(partition).records) - self.rng.choice((0, 8)))
            resets = [OffsetReset(world.topic, partition, offset)]
            if world.commit(ResetOffsets(world.coordinator_epoch, world.group, resets, world.wall_ms, pause=pause)).ok:
                world.oracle.was_reset(partition, offset)
                return
        world.commit(EndPause(world.group, pause, world.wall_ms))

    def cancel(self, partition: int) -> None:
        """Operators cancel jobs around the queue's position, at brokers that may no longer lead."""
        world = self.world
        for _ in range(self.rng.randint(1, 6)):
            world.after(self.rng.uniform(0, self._interval), self._cancel_one, partition)

    def _cancel_one(self, partition: int) -> None:
        world, rng = self.world, self.rng
        entry, broker = world.entry(partition), rng.choice([self._leader(partition), *world.brokers.values()])
        parked = [n for page in read_pages(entry.share.pages) for n in page.offsets()] if entry and entry.share else []
        offset = (
            rng.choice(parked) if parked and rng.random() < 0.5 else world.recent_offset(partition) + rng.randrange(9)
        )
        broker.after(0, broker.cancel, partition, offset)

    def fill_offsets(self, partition: int) -> None:
        self.world.max_unfinished = self.rng.choice((3, self.world.draw.max_unfinished))

    # -- logs -------------------------------------------------------------------------------------------------

    def recover(self, partition: int) -> None:
        """An unclean recovery loses records, and others take their offsets."""
        self.move_leader(partition, self.world.recent_offset(partition))
        for _ in range(self.rng.randrange(8)):
            self.world.append(partition, self.rng.choice((*self._kinds, "long", "long")))

    def retention(self, partition: int) -> None:
        log = self.world.log(partition)
        log.start = max(log.start, log.end(self.world.now) - self.rng.randrange(10))
        for record in log.records[: log.start]:
            record.is_removed = True

    def compaction(self, partition: int) -> None:
        log = self.world.log(partition)
        for record in log.records[: log.end(self.world.now)]:
            if self.rng.random() < 0.2:
                record.is_removed = True
                log.compacted.add(record)

    def fail_letters(self, partition: int) -> None:
        self.world.letters_fail_until = self.world.now + self.rng.uniform(0.5, 3)
