"""The state machine for all replicas of one broker. Pushes to the same peer share a frame (L3).

The driver calls `apply` for each metadata change in order, `add` and `remove` as logs open and close, `received`,
`step_done` and `produce` on events, and `tick` periodically. After each call it executes the outputs of `take`: steps
in order per partition, frames in order per peer, and proposals without waiting, because their results arrive as
metadata changes (R6).
"""

from __future__ import annotations

from typing import Any

import msgspec

from flyq.metadata.commands.commands import AlterIsr, Command, DropReplica, Resign
from flyq.metadata.image.delta import Delta
from flyq.metadata.image.image import MetadataImage, PartitionState
from flyq.model.errors import FlyqError, NotLeader
from flyq.model.ids import PartitionId
from flyq.model.topic_config import TopicConfig
from flyq.replica.core.leader import Leader
from flyq.replica.core.links import HEARTBEAT_SECONDS, Link
from flyq.replica.core.messages import PartitionPush, PeerFrame, asks_only
from flyq.replica.core.outputs import Now, Outbox, Step, WriteOutcome
from flyq.replica.core.produce import Batches
from flyq.replica.core.replica import Replica
from flyq.replica.core.state import ReplicationState
from flyq.replica.core.store import FOREVER, ReplicaLog

MAX_PARTITIONS_PER_COMMAND = 1_000
"""Of one command; the rest travels in further ones."""
SWEEP_SECONDS = 5.0
"""All replicas are looked at that often, whether or not something touched them."""
MAX_EARLY = 10_000
"""Pushes that are kept for logs that are not open yet."""
_AT_ONCE = float("-inf")


class Outputs(msgspec.Struct, frozen=True):
    """What one input led to. `frames` are (peer, frame)."""

    frames: list[tuple[int, PeerFrame]]
    steps: list[tuple[PartitionId, Step]]
    commands: list[Command]
    answers: list[WriteOutcome]
    advanced: list[PartitionId]
    fatal: FlyqError | None


_NOTHING = Outputs([], [], [], [], [], None)


class ReplicationEngine:
    """See the module."""

    def __init__(self, shared: ReplicationState, now: Now) -> None:
        self.replicas: dict[PartitionId, Replica] = {}
        self.shared = shared
        self._links = shared.links
        self._early: dict[PartitionId, tuple[int, PartitionPush]] = {}
        """Sender and newest push of partitions whose log is not open here yet: a leader that knew sooner of a new topic
        would ask again only after half a second. However old it is by then, its leader epoch is judged as ever (F1)."""
        self._active: dict[PartitionId, float] = {}
        """Replicas for which time may do something, and not before when: those that an input has touched, at once,
        until they are at rest."""
        self._heartbeats_at = self._looked_at = self._swept_at = now.seconds
        self._update_links(now)

    # -- metadata -----------------------------------------------------------------------------------------------

    def apply(self, image: MetadataImage, delta: Delta, now: Now) -> None:
        """Metadata is `image` now; `delta` is what changed, on this broker and of brokers."""
        self.shared.set_image(image)
        rates_changed = self.shared.copying.update(image, self.shared.me)
        if delta.brokers:
            self._update_links(now)
            for broker in delta.brokers:
                if broker in self._links:
                    self._links[broker].noted(now.seconds)
        seen = set()
        for moved in delta.moved:
            replica = self.replicas.get(moved.after.id)
            if self.shared.me not in moved.after.replicas:
                self.remove(moved.after.id)
            elif replica is not None:
                seen.add(moved.after.id)
                self._active[moved.after.id] = _AT_ONCE
                replica.apply(moved.after, image.min_insync(moved.after), now)
        for topic in delta.reconfigured:
            for state in topic.partitions:
                replica, min_insync = self.replicas.get(state.id), image.min_insync(state)
                if replica is not None and (replica.min_insync != min_insync or state.reassignment is not None):
                    self._active[state.id] = _AT_ONCE
                    replica.apply(state, min_insync, now)
        if delta.brokers or rates_changed:
            for partition, replica in self.replicas.items():
                if partition not in seen:
                    replica.refresh(now)
            self._active.update(dict.fromkeys(self.replicas, _AT_ONCE))

    def _update_links(self, now: Now) -> None:
        for broker in self._links.keys() & self.shared.image.roster.removed:
            del self._links[broker]
        for broker in self.shared.image.brokers:
            if broker != self.shared.me and broker not in self._links:
                self._links[broker] = Link(self.shared.me, self.shared.incarnation, now.seconds)

    def add(self, log: ReplicaLog, state: PartitionState, min_insync: int, now: Now) -> Replica:
        """A log is open: take it up in the role that metadata gives it."""
        self._active[state.id] = _AT_ONCE
        replica = self.replicas[state.id] = Replica(self.shared, log, state, min_insync, now)
        if state.id in self._early:
            replica.pushed(*self._early.pop(state.id), now)
        return replica

    def remove(self, partition: PartitionId) -> None:
        """The partition was deleted or moved away. Pending requests fail."""
        replica = self.replicas.pop(partition, None)
        if replica is not None and replica.role is not None:
            replica.role.end()

    def configure(self, partition: PartitionId, config: TopicConfig, now: Now) -> None:
        """The configuration of the partition's topic has changed."""
        replica = self._touched(partition)
        if replica is not None:
            replica.configure(config, now)

    def _touched(self, partition: PartitionId) -> Replica | None:
        """The replica, about to be given something."""
        replica = self.replicas.get(partition)
        if replica is not None:
            self._active[partition] = _AT_ONCE
        return replica

    # -- requests -----------------------------------------------------------------------------------------------

    def leader(self, partition: PartitionId) -> Leader:
        """The leader role of a partition. Raises `NotLeader`, `PartitionOffline`."""
        return self.known(partition).leader

    def known(self, partition: PartitionId) -> Replica:
        """The replica, about to be given something to do. Raises `NotLeader` when there is none here."""
        replica = self.replicas.get(partition)
        if replica is None:
            raise NotLeader(f"broker {self.shared.me} has no replica of partition {partition}")
        self._active[partition] = _AT_ONCE
        return replica

    def produce(
        self, partition: PartitionId, request: Any, data: memoryview, batches: Batches, acks: int, now: Now
    ) -> None:
        """See `Leader.produce`."""
        self.known(partition).produce(request, data, batches, acks, now)

    # -- messages, steps, time ----------------------------------------------------------------------------------

    def received(self, frame: PeerFrame, now: Now) -> None:
        """A frame of a peer that its connection has shown to be `frame.sender`."""
        link = self._links.get(frame.sender)
        if link is None:
            return
        is_new_life = frame.incarnation > link.heard_incarnation
        if not link.heard(frame):
            return
        if is_new_life:
            self.peer_lost(frame.sender, now)  # what it was sent before it took part (B1) is gone
        for push in frame.pushes:
            replica = self._touched(push.id)
            if replica is not None:
                replica.pushed(frame.sender, push, now)
            elif (len(self._early) < MAX_EARLY or push.id in self._early) and (early := asks_only(push)) is not None:
                self._early[push.id] = frame.sender, early
        for ack in frame.acks:
            replica = self._touched(ack.id)
            if replica is not None:
                replica.acknowledged(frame.sender, frame.incarnation, ack, now)

    def peer_lost(self, peer: int, now: Now) -> None:
        """The connection to `peer` broke: what was under way is sent again."""
        if peer in self._links:
            self._links[peer].lost()
        for replica in self.replicas.values():
            replica.peer_lost(peer, now)
        self._active.update(dict.fromkeys(self.replicas, _AT_ONCE))

    def step_done(self, partition: PartitionId, step: Step, result: Any, now: Now) -> None:
        """See `Replica.step_done`."""
        replica = self._touched(partition)
        if replica is not None:
            replica.step_done(step, result, now)

    def tick(self, now: Now) -> None:
        """Time has passed."""
        if now.seconds - self._swept_at >= SWEEP_SECONDS:
            self._swept_at = now.seconds
            self._active.update(dict.fromkeys(self.replicas, _AT_ONCE))
            self._early.clear()
        for partition in [partition for partition, due in self._active.items() if due <= now.seconds]:
            replica = self.replicas.get(partition)
            due = FOREVER if replica is None else replica.next_due()
            if replica is not None and due <= now.seconds:
                replica.tick(now)
            elif due == FOREVER:
                del self._active[partition]
            else:
                self._active[partition] = due
        if now.seconds >= self._looked_at + HEARTBEAT_SECONDS:
            self._looked_at = now.seconds
            self._look_around(now)

    def _look_around(self, now: Now) -> None:
        """L8: a leader that cannot reach enough followers, though metadata reaches it, gives way."""
        if not self.shared.lease.held(now.seconds):
            return
        reached = {peer for peer, link in self._links.items() if link.is_reached(now.seconds)}
        live = set(self._links) - self.shared.image.fenced
        if live <= reached:
            return
        for replica in self.replicas.values():
            if isinstance(replica.role, Leader) and len(replica.state.replicas) > 1:
                others = live.intersection(replica.state.replicas)
                # a fenced one is out of everybody's reach: to resign for it would help nobody
                if len(others & reached) < min(replica.min_insync - 1, len(others)):
                    replica.role.resign(now)

    @property
    def at_rest(self) -> bool:
        """Is no replica waiting for time to pass?"""
        return not self._active

    def take(self, now: Now) -> Outputs:
        """Everything that has come together since the last call."""
        out, frames = self.shared.out, []
        if not out and now.seconds < self._heartbeats_at:
            return _NOTHING
        while out.pumps:
            pumps, out.pumps = out.pumps, {}
            for partition in pumps:
                replica = self.replicas.get(partition)
                if replica is not None:
                    replica.pump(now)
        for peer, link in self._links.items():
            pushes, acks = out.pushes.get(peer, []), out.acks.get(peer, [])
            if pushes or acks or link.heartbeat_due(now.seconds):
                frames += [(peer, frame) for frame in link.frames(pushes, acks, now.seconds)]
        if frames or now.seconds >= self._heartbeats_at:
            self._heartbeats_at = min((link.heartbeat_at for link in self._links.values()), default=FOREVER)
        outputs = Outputs(frames, out.steps, self._commands(out), out.answers, out.advanced, out.fatal)
        out.reset()
        return outputs

    def _commands(self, out: Outbox) -> list[Command]:
        """Lists of proposals: one command carries many partitions."""
        me, incarnation, size = self.shared.me, self.shared.incarnation, MAX_PARTITIONS_PER_COMMAND
        alter, resign, drop = out.isr_proposals, out.resigns, out.drops
        if not (alter or resign or drop):
            return []
        return [
            *(AlterIsr(me, alter[at : at + size]) for at in range(0, len(alter), size)),
            *(Resign(me, resign[at : at + size]) for at in range(0, len(resign), size)),
            *(DropReplica(me, incarnation, drop[at : at + size]) for at in range(0, len(drop), size)),
        ]
