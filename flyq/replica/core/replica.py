"""One replica of a partition: its role, pending steps and damage state (L1, F1, S5).

A new role starts once the log is idle. A step from the previous leader epoch may still be in flight until then, but
nothing more is appended for that epoch (I10).
"""

from __future__ import annotations

from typing import Any

from flyq.metadata.commands.commands import LedPartition
from flyq.metadata.image.image import PartitionState
from flyq.model.errors import CorruptLog, FlyqError, NotLeader, OffsetOutOfRange, PartitionOffline, StorageFull
from flyq.model.topic_config import TopicConfig
from flyq.replica.core.follower import Follower
from flyq.replica.core.leader import Leader
from flyq.replica.core.messages import PartitionAck, PartitionPush, asks_only
from flyq.replica.core.outputs import (
    ApplyConfig,
    MarkDamaged,
    MarkUnflushed,
    Now,
    ReadAhead,
    Roll,
    SetAside,
    Step,
    Swap,
    Sync,
)
from flyq.replica.core.produce import Batches
from flyq.replica.core.state import ReplicationState
from flyq.replica.core.store import FOREVER, ReplicaLog, Store
from flyq.storage.compaction.cleaner import Prepared

AGAIN_SECONDS = 1.0
"""A step that found the disk full, or a proposal that metadata does not show yet, is tried again after that."""


class Replica:
    """See the module. `min_insync` is M."""

    def __init__(
        self, shared: ReplicationState, log: ReplicaLog, state: PartitionState, min_insync: int, now: Now
    ) -> None:
        self.id = state.id
        self.state = state
        self.min_insync = min_insync
        self.store = Store(state.id, log, shared.out)
        self.role: Leader | Follower | None = None
        self.damage: CorruptLog | None = None
        """S5: this copy cannot be trusted; nothing is served or acknowledged from it."""
        self._shared = shared
        self._config = log.config
        self._damaged_in = -1
        self._dropped_at = float("-inf")
        self._unmarked = False
        self._early: tuple[int, PartitionPush] | None = None
        """Sender and newest push of a time when the log was not at rest. The leader of a new epoch only asks, and would
        do so again after half a second. However old it is by then, its leader epoch is judged as ever (F1)."""
        self._again_at = FOREVER
        """When the step under way, which found the disk full, is tried again."""
        self._update_flush()
        self._begin(now)

    @property
    def leader(self) -> Leader:
        """The leader role. Raises `NotLeader`, `PartitionOffline` (damaged)."""
        if self.damage is not None:
            raise PartitionOffline(f"the local replica of partition {self.id} is damaged: {self.damage.message}")
        if not isinstance(self.role, Leader):
            raise NotLeader(
                f"broker {self._shared.me} is not the leader of partition {self.id}", {"leader": self.state.leader}
            )
        return self.role

    # -- metadata -----------------------------------------------------------------------------------------------

    def apply(self, state: PartitionState, min_insync: int, now: Now) -> None:
        """Metadata shows `state` now."""
        newer = state.leader_epoch != self.state.leader_epoch
        self.state, self.min_insync = state, min_insync
        self._update_flush()
        if newer:
            self._end()
            if self.damage is not None and not self._is_dropped():
                self._drop(now)
            self._rest(now)
        elif isinstance(self.role, Leader):
            self.guarded(lambda role: role.update(state, min_insync, now), now)

    def _update_flush(self) -> None:
        """A3: a new replica flushes as it copies."""
        self.store.flush.eager = self._shared.me in self.state.adding

    def configure(self, config: TopicConfig, now: Now) -> None:
        """The topic's configuration is `config` now."""
        self._config = config
        self._rest(now)

    def refresh(self, now: Now) -> None:
        """Brokers have registered or were fenced, or throttles have changed."""
        if isinstance(self.role, Leader):
            self.guarded(lambda role: role.update(self.state, self.min_insync, now), now)

    def _end(self) -> None:
        if self.role is not None:
            self.role.end()
            self.role = None

    def _rest(self, now: Now) -> None:
        """The log may be at rest: do what has waited for that, most important first."""
        if self.store.busy is not None:
            return
        if self.damage is not None:
            if self._unmarked:
                self._unmarked = False
                self.store.exclusive(MarkDamaged())
            elif self._may_set_aside():
                self.store.exclusive(SetAside())
            return
        if self._config != self.store.log.config:
            self.store.exclusive(ApplyConfig(self._config))
            return
        self._begin(now)

    def _begin(self, now: Now) -> None:
        if self.role is not None or self.store.busy is not None:
            return
        early, self._early = self._early, None
        if self.state.leader == self._shared.me:
            self.role = Leader(self._shared, self.store, self.state, self.min_insync, now)
            self.guarded(lambda role: role.begin(now), now)
        else:
            self.role = Follower(self._shared, self.store, self.state)
            if early is not None:
                self.pushed(*early, now)

    # -- requests ---------------------------------------------------------------------------------------------

    def produce(self, request: Any, data: memoryview, batches: Batches, acks: int, now: Now) -> None:
        """See `Leader.produce`; also raises as `leader`."""
        leader = self.leader
        try:
            leader.produce(request, data, batches, acks, now)
        except CorruptLog as error:
            self.damaged(error, now)

    def pump(self, now: Now) -> None:
        """Everything of this moment has come: followers are sent what they lack."""
        if isinstance(self.role, Leader):
            try:
                self.role.pump(now)
            except CorruptLog as error:
                self.damaged(error, now)

    def roll(self) -> None:
        """The active segment is old: start a new one, if the log is at rest."""
        if self.store.busy is None and self.damage is None:
            self.store.exclusive(Roll())

    def swap(self, prepared: Prepared) -> bool:
        """S8: put a compacted segment in place, if the log is at rest; False = it is not. Whoever is pushed to hears of
        removed tombstones no later than of what stands there then: so the generation rises first (F6)."""
        if self.store.busy is not None or self.damage is not None:
            return False
        if isinstance(self.role, Leader) and prepared.horizon > 0:
            self.role.pusher.generation += 1
        self.store.exclusive(Swap(prepared))
        return True

    @property
    def configured(self) -> bool:
        """Is the topic's newest configuration in force?"""
        return self._config == self.store.log.config

    @property
    def is_in_sync_with_another(self) -> bool:
        """Does it follow, and have everything?"""
        return self.state.leader not in (None, self._shared.me) and self._shared.me in self.state.isr

    # -- damage -------------------------------------------------------------------------------------------------

    def damaged(self, error: CorruptLog, now: Now) -> None:
        """S5: stop serving and acknowledging, say so durably, and ask to be dropped."""
        if self.damage is not None:
            return
        self.damage, self._damaged_in = error, self.state.leader_epoch
        self._unmarked = True
        self._end()
        self._drop(now)
        self._rest(now)

    def _drop(self, now: Now) -> None:
        self._dropped_at = now.seconds
        self._shared.out.drops.append(LedPartition(*self.id, self.state.leader_epoch))

    def _may_set_aside(self) -> bool:
        """S5, A9: a damaged log is kept until it has been dropped, and for good if it is the only one."""
        return self._is_dropped() and not self.state.is_sole_replica(self._shared.me)

    def _is_dropped(self) -> bool:
        """Whether a newer leader epoch shows that the partition no longer relies on this replica."""
        counted = self._shared.me in self.state.isr or self._shared.me in self.state.elr
        return self.state.leader_epoch > self._damaged_in and not counted

    def guarded(self, call: Any, now: Now) -> None:
        """`call(role)`: let the role act; damage that it meets is this replica's. Hot paths inline this."""
        try:
            call(self.role)
        except CorruptLog as error:
            self.damaged(error, now)

    # -- messages -----------------------------------------------------------------------------------------------

    def pushed(self, sender: int, push: PartitionPush, now: Now) -> None:
        """A push for this partition. Whoever leads it, or is damaged, takes none."""
        if isinstance(self.role, Follower):
            try:
                self.role.pushed(sender, push, now)
            except CorruptLog as error:
                self.damaged(error, now)
        elif self.role is None and self.damage is None and (early := asks_only(push)) is not None:
            self._early = sender, early

    def acknowledged(self, sender: int, incarnation: int, ack: PartitionAck, now: Now) -> None:
        """An ack of a push."""
        if isinstance(self.role, Leader):
            try:
                self.role.acknowledged(sender, incarnation, ack, now)
            except CorruptLog as error:
                self.damaged(error, now)

    def peer_lost(self, peer: int, now: Now) -> None:
        """The connection to `peer` broke."""
        if isinstance(self.role, Leader) and self.role.serving:
            self.guarded(lambda role: role.pusher.peer_lost(peer, now), now)

    # -- steps --------------------------------------------------------------------------------------------------

    def step_done(self, step: Step, result: Any, now: Now) -> None:
        """A step was done; `result` is what `outputs` says, or the `FlyqError` that stopped it."""
        if isinstance(step, ReadAhead):
            self._read_done(step, result, now)
            return
        if isinstance(result, FlyqError):
            self._step_failed(step, result, now)
            return
        if isinstance(step, Sync):
            if self.store.synced(step, result) and self.role is not None:
                self.guarded(lambda role: role.flushed(now), now)
        else:
            self.store.finished(step, result)
            if isinstance(step, SetAside):
                self.damage = None
                self.store.replace(result)
                self._update_flush()
            if self.role is not None:
                self.guarded(lambda role: role.resume(step, now), now)
            self._rest(now)
        self.store.flush_if_due(now)

    def _read_done(self, step: ReadAhead, result: Any, now: Now) -> None:
        if isinstance(result, CorruptLog):
            if isinstance(self.role, Leader) and self.role.pusher.pause_copy(step.peer, result, now):
                return
            self.damaged(result, now)
        elif isinstance(result, FlyqError) and not isinstance(result, OffsetOutOfRange):
            self.store.fail(result)
        elif isinstance(self.role, Leader):
            found, rows = (None, None) if isinstance(result, FlyqError) else result
            self.guarded(lambda role: role.read_done(step, found, rows, now), now)

    def _step_failed(self, step: Step, error: FlyqError, now: Now) -> None:
        full = isinstance(error, StorageFull) and not isinstance(step, Sync)
        if full and isinstance(step, MarkUnflushed | MarkDamaged | ApplyConfig | SetAside):
            self._again_at = now.seconds + AGAIN_SECONDS  # nothing may happen before it is done
            return
        self.store.failed(step)
        if isinstance(error, CorruptLog):
            self.damaged(error, now)
        elif not full:
            self.store.fail(error)  # S3, I8
        else:
            if self.role is not None:
                self.guarded(lambda role: role.step_failed(step, error, now), now)
            self._rest(now)

    # -- time ---------------------------------------------------------------------------------------------------

    def tick(self, now: Now) -> None:
        """Time has passed."""
        if now.seconds >= self._again_at:
            self._again_at = FOREVER
            self.store.repeat()
        if self.damage is not None and now.seconds - self._dropped_at >= AGAIN_SECONDS and not self._is_dropped():
            self._drop(now)
        self._rest(now)
        self.store.flush_if_due(now)
        if isinstance(self.role, Leader):
            self.guarded(lambda role: role.tick(now), now)

    def next_due(self) -> float:
        """When `tick` may have something to do (seconds)."""
        due = min(self.store.next_flush(), self._again_at)
        if self.damage is not None:
            due = min(due, self._dropped_at + AGAIN_SECONDS)
        return min(due, self.role.next_due()) if isinstance(self.role, Leader) else due
