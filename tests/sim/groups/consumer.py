"""Simulated clients: group members that process and commit, and non-members that commit with compare-and-set."""

from __future__ import annotations

from typing import TYPE_CHECKING

from flyq.client.group.membership.member import (
    Assigned,
    FindCoordinator,
    GroupMember,
    Lost,
    Output,
    Rejected,
    Revoked,
    Send,
    State,
    Waiting,
)
from flyq.groups.commits import CommitResult
from flyq.metadata.commands.group_commands import Commit, CommittedOffset
from flyq.metadata.image.image import MetadataImage
from flyq.model.errors import OffsetConflict
from flyq.model.messages.group import GroupHeartbeatRequest, GroupHeartbeatResponse
from tests.sim.groups.broker import partition_exists
from tests.support.groups.member import holds_session, may_deliver

if TYPE_CHECKING:
    from tests.sim.groups.world import World

Key = tuple[int, int]
COMMIT_EVERY = 1.0
RESPONSE_TIMEOUT = 1.5
COMMIT_RETRY = 1.0
RELEASE_TIMEOUT = 6.0


class Position:
    """The position in an assigned partition. `next` is None until the committed offset is fetched."""

    def __init__(self, epoch: int) -> None:
        self.epoch = epoch
        self.next: int | None = None
        self.done = -1


class Consumer:
    """A consumer process. It does nothing once `dead` is set."""

    def __init__(self, world: World, name: int, group: bytes, topics: list[str], instance: bytes | None) -> None:
        self.world, self.name, self.group, self.instance = world, name, group, instance
        self.dead = False
        self.paused_until = 0.0
        self.stalled_until = 0.0
        self.outage = (0.0, 0.0)
        """The (start, end) of a period in which its requests are lost and responses are delayed."""
        self.delay = world.rng.choice((0.1, 0.3, 1.0))
        self.positions: dict[Key, Position] = {}
        self.revoking: dict[Key, tuple[float, float]] = {}
        """The earliest release time of each revoked partition, and the deadline for releasing it without a commit."""
        self.commit: Commit | None = None
        self.coordinator: int | None = None
        self.member = GroupMember(
            group, topics, world.now, self._new_id, instance=instance,
            rebalance_timeout_ms=world.rng.choice((8_000, 20_000)),
            assignor=world.rng.choice(("", "range", "uniform", "sticky")),
        )  # fmt: skip
        world.after(0.0, self.tick)
        world.after(0.1, self.work)
        world.after(COMMIT_EVERY, self.auto_commit)

    def _new_id(self) -> bytes:
        self.world.ids += 1
        return b"c%d-%d" % (self.name, self.world.ids)

    # -- membership -------------------------------------------------------------------------------------------

    def tick(self) -> None:
        if self.dead:
            return
        self.member.tick(self.world.now)
        self.act()
        if self.revoking and self.stalled_until <= self.world.now:
            self.release()
        if self.member.state is State.LEFT:
            self.dead = True
            return
        self.world.after(0.1, self.tick)

    def act(self) -> None:
        for out in self.member.take():
            self._act(out)

    def _act(self, out: Output) -> None:
        world = self.world
        if isinstance(out, Send):
            self.send(out.request)
        elif isinstance(out, FindCoordinator):
            self.world.client_call(self.found, self.world.find(self.group))
        elif isinstance(out, Assigned):
            world.trace("adopted", self.member.member_id, out.partitions, out.epoch)
            for key in out.partitions:
                self.positions[key] = Position(out.epoch)
                world.oracle.adopted(self, key)
                self.fetch(key, self.positions[key])
        elif isinstance(out, Revoked):
            world.trace("revoked", self.member.member_id, out.partitions)
            delay = world.rng.uniform(5.0, 40.0) if world.rng.random() < 0.1 and not world.healing else 0.0
            for key in out.partitions:
                self.revoking[key] = (world.now + delay, world.now + delay + RELEASE_TIMEOUT)
            self.commit_now()
        elif isinstance(out, Lost):
            world.trace("lost", self.member.member_id, out.partitions, out.reason)
            world.counts["lost"] += 1
            self.positions.clear()
            self.revoking.clear()
        else:
            assert isinstance(out, Rejected | Waiting)

    def send(self, request: GroupHeartbeatRequest) -> None:
        """Send a heartbeat to the coordinator, or to any broker if the coordinator is unknown."""
        broker = self.coordinator or self.world.any_broker()
        pending = [True]

        def on_response(response: GroupHeartbeatResponse) -> None:
            late = self.world.rng.uniform(0.5, 6.0) if self.world.now < self.outage[1] else 0.0
            self.world.after(late, self.world.client_call, self.receive_response, request, response, pending)

        if not self.outage[0] <= self.world.now < self.outage[1]:
            self.world.broker_call(broker, "heartbeat", request, on_response)
        self.world.after(RESPONSE_TIMEOUT, self.on_no_response, request, pending)
        self.world.count("heartbeat")

    def on_no_response(self, request: GroupHeartbeatRequest, pending: list[bool]) -> None:
        if pending[0] and not self.dead:
            self.member.on_no_response(request, self.world.now)
            self.act()

    def receive_response(
        self, request: GroupHeartbeatRequest, response: GroupHeartbeatResponse, pending: list[bool]
    ) -> None:
        pending[0] = False
        if self.dead:
            return
        self.member.on_response(request, response, self.world.now)
        self.act()

    def found(self, found: tuple[int | None, int]) -> None:
        if not self.dead:
            self.coordinator = found[0]
            self.member.coordinator_found(found[1], self.world.now)

    # -- records ----------------------------------------------------------------------------------------------

    def work(self) -> None:
        """Deliver records, as when the application polls."""
        if self.dead:
            return
        world = self.world
        world.after(self.delay * (0.3 + world.rng.expovariate(1.0)), self.work)
        if self.stalled_until > world.now:
            return
        self.member.polled(world.now)
        ready = [key for key, position in sorted(self.positions.items()) if position.next is not None]
        if not ready:
            return
        key = world.rng.choice(ready)
        position = self.positions[key]
        for _ in range(world.rng.randint(1, 4)):
            if not may_deliver(self.member, key, world.now):
                return
            assert position.next is not None
            world.oracle.delivered(self, key, position.next)
            position.next += 1
            world.count("record")

    def fetch(self, key: Key, position: Position) -> None:
        """Fetch the committed offset, retrying until it is known."""
        if self.dead or self.positions.get(key) is not position or position.next is not None:
            return
        since = self.world.oracle.acknowledged_index(self.group, key)

        def read(image: MetadataImage) -> None:
            group = image.groups.group(self.group) if image.groups is not None else None
            entry = group.offsets.get(key) if group is not None else None
            self.world.oracle.fetched(self.group, key, entry, since)
            offset = entry.offset if entry is not None else 0
            self.world.client_call(self.fetched, key, position, offset)

        self.world.broker_call(self.world.any_broker(), "fetch", read)
        self.world.after(1.0, self.fetch, key, position)

    def fetched(self, key: Key, position: Position, offset: int) -> None:
        if self.positions.get(key) is position and position.next is None:
            position.next = position.done = offset

    # -- commits ----------------------------------------------------------------------------------------------

    def auto_commit(self) -> None:
        if self.dead:
            return
        self.world.after(COMMIT_EVERY, self.auto_commit)
        if self.stalled_until <= self.world.now:
            self.commit_now()

    def uncommitted(self) -> dict[Key, int]:
        """Return the positions that are not known to be committed."""
        return {
            key: position.next
            for key, position in sorted(self.positions.items())
            if position.next is not None and position.next != position.done
        }

    def commit_now(self) -> None:
        """Commit the current positions unless a commit is in flight, then release revoked partitions."""
        now = self.world.now
        uncommitted = self.uncommitted()
        if self.commit is None and uncommitted and holds_session(self.member, now):
            member, epoch, seq = self.member.next_commit_identity()
            offsets = [CommittedOffset(*key, offset, 1, b"") for key, offset in uncommitted.items()]
            self.commit = Commit(self.group, member, epoch, seq, self.world.wall_ms(), offsets)
            self.send_commit(self.commit)
        self.release()

    def release(self) -> None:
        """Release the revoked partitions whose positions are committed or whose deadline has passed."""
        now, uncommitted = self.world.now, self.uncommitted()
        done = [
            key
            for key, (after, deadline) in self.revoking.items()
            if now >= after and (key not in uncommitted or now >= deadline)
        ]
        for key in done:
            del self.revoking[key]
            self.positions.pop(key, None)
        if done:
            self.member.released(done, now)
            self.member.tick(now)
            self.act()

    def send_commit(self, commit: Commit) -> None:
        if self.dead or self.commit is not commit:
            return

        def on_response(done: CommitResult) -> None:
            self.world.client_call(self.committed, commit, done)

        self.world.broker_call(self.world.any_broker(), "commit", commit, on_response)
        self.world.after(COMMIT_RETRY, self.send_commit, commit)

    def committed(self, commit: Commit, done: CommitResult) -> None:
        if self.commit is not commit or self.dead or done.error is not None:
            return  # the outcome is unknown, so the same commit is retried (O1)
        self.commit = None
        for offset, outcome in zip(commit.offsets, done.outcomes, strict=True):
            key = (offset.topic_id, offset.partition)
            if outcome.error is None:
                self.world.oracle.acknowledged(self.group, key, outcome.entry_index, offset.offset)
                self.world.counts["acknowledged"] += 1
                position = self.positions.get(key)
                if position is not None:
                    position.done = max(position.done, offset.offset)
            else:
                self.world.counts["commit refused"] += 1
        if self.revoking:
            self.commit_now()


class NonMember:
    """A consumer without membership, which increments a committed offset with compare-and-set."""

    def __init__(self, world: World, name: int, group: bytes) -> None:
        self.world, self.group = world, group
        self.id = b"s%d" % name
        self.seq = 0
        self.commit: Commit | None = None
        self.paused_until = 0.0
        self.stopped = False
        world.after(0.5, self.increment)

    def increment(self) -> None:
        """Fetch an offset in order to increment it, and schedule the next attempt."""
        world = self.world
        if self.stopped:
            return
        world.after(world.rng.uniform(0.5, 4.0), self.increment)
        keys = world.keys("a")
        if self.commit is not None or not keys:
            return
        key = world.rng.choice(keys[:2])
        since = world.oracle.acknowledged_index(self.group, key)

        def read(image: MetadataImage) -> None:
            if not partition_exists(image, key):
                return
            group = image.groups.group(self.group) if image.groups is not None else None
            entry = group.offsets.get(key) if group is not None else None
            world.oracle.fetched(self.group, key, entry, since)
            found = (entry.offset, entry.index) if entry is not None else (0, 0)
            world.client_call(self.found, key, *found)

        world.broker_call(world.any_broker(), "fetch", read)

    def found(self, key: Key, offset: int, index: int) -> None:
        if self.commit is None:
            self.seq += 1
            entry = CommittedOffset(*key, offset + 1, 1, b"", index)
            self.commit = Commit(self.group, self.id, 0, self.seq, self.world.wall_ms(), [entry])
            self.send(self.commit, 0)

    def send(self, commit: Commit, tries: int) -> None:
        if self.commit is not commit:
            return
        if tries > 20:
            self.commit = None
            return

        def on_response(done: CommitResult) -> None:
            self.world.client_call(self.committed, commit, done)

        self.world.broker_call(self.world.any_broker(), "commit", commit, on_response)
        self.world.after(COMMIT_RETRY, self.send, commit, tries + 1)

    def committed(self, commit: Commit, done: CommitResult) -> None:
        if self.commit is not commit or done.error is not None:
            return
        self.commit = None
        [offset], [outcome] = commit.offsets, done.outcomes
        if outcome.error is None:
            key = (offset.topic_id, offset.partition)
            self.world.oracle.acknowledged(self.group, key, outcome.entry_index, offset.offset)
            self.world.counts["non-member commit acknowledged"] += 1
        else:
            self.world.counts[
                "conflict" if isinstance(outcome.error, OffsetConflict) else "non-member commit refused"
            ] += 1
