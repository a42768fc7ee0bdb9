"""Tracks the returned, processed and committed offsets of a group consumer's partitions. No I/O.

A record counts as processed at the next poll, or when its handler finishes. Handlers can finish out of order, so
`CommitTracker` keeps commits from passing an unfinished record.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping

from flyq.client.consumer.fetch_state import PartitionState
from flyq.client.group.member import PartitionKey
from flyq.client.records import OffsetAndMetadata
from flyq.model.ids import TopicPartition


class CommitTracker:
    """Of one partition. `committable` is the offset that a commit may name (None = nothing is finished yet), and
    `leader_epoch` that of the record before it."""

    __slots__ = ("_finished", "_order", "committable", "last", "leader_epoch")

    def __init__(self) -> None:
        self.committable: int | None = None
        self.leader_epoch = -1
        self.last = -1
        """The newest that was added."""
        self._order: deque[int] = deque()
        self._finished: dict[int, int] = {}

    def __len__(self) -> int:
        """Records that were added and are not committable."""
        return len(self._order)

    @property
    def oldest(self) -> int | None:
        """The first record that is not finished."""
        return self._order[0] if self._order else None

    def added(self, *offsets: int) -> None:
        """Add the next records in log order. Raises `ValueError` unless they follow the previous ones."""
        if offsets[0] <= self.last:
            raise ValueError(f"offset {offsets[0]} is not greater than the previous offset {self.last}")
        self.last = offsets[-1]
        self._order.extend(offsets)

    def finished(self, offset: int, leader_epoch: int) -> None:
        """It is done. One that never is holds back all that follow."""
        if offset != self._order[0]:
            self._finished[offset] = leader_epoch
            return
        self.committable, self.leader_epoch = self._order.popleft() + 1, leader_epoch
        while self._finished and self._order[0] in self._finished:
            done = self._order.popleft()
            self.committable, self.leader_epoch = done + 1, self._finished.pop(done)


class AssignedPartition:
    """One partition, from when it is given until it is given back or lost. `index`: of the entry that a consumer
    without membership replaces. `state` None: where it begins is not known yet. `at_work`: records that the handlers of
    `run` are at, `top` the last of those that they have begun. `ready`: records may be handed out. `resume`: where it
    goes on because the offset after what was read is not in the log; counts once all that was read before is done."""

    __slots__ = (
        "_done",
        "_handed",
        "at_work",
        "committed",
        "gone",
        "index",
        "key",
        "ready",
        "resume",
        "revoked",
        "serial",
        "state",
        "top",
        "tp",
        "tracker",
    )  # fmt: skip

    def __init__(self, key: PartitionKey, serial: int) -> None:
        self.key = key
        self.serial = serial
        self.tp: TopicPartition | None = None
        self.state: PartitionState | None = None
        self.index = 0
        self._handed: OffsetAndMetadata | None = None
        self._done: OffsetAndMetadata | None = None
        self.committed: OffsetAndMetadata | None = None
        self.tracker: CommitTracker | None = None
        self.at_work = 0
        self.top = -1
        self.ready = False
        self.resume: int | None = None
        self.revoked = False
        self.gone = False

    def settle(self) -> None:
        """See `PartitionState.settle`."""
        if self.state is not None:
            self.state.settle()

    @property
    def handed(self) -> OffsetAndMetadata | None:
        """The offset after the records that the application is processing, if any."""
        self.settle()
        return self._handed

    @handed.setter
    def handed(self, offset: OffsetAndMetadata | None) -> None:
        self.settle()
        self._handed = offset

    @property
    def done(self) -> OffsetAndMetadata | None:
        """The offset after the processed records."""
        self.settle()
        return self._done

    @done.setter
    def done(self, offset: OffsetAndMetadata | None) -> None:
        self.settle()
        self._done = offset

    def revoke(self) -> None:
        """Return no more records."""
        self.settle()
        self.revoked = True

    def begin_at(self, committed: OffsetAndMetadata | None, index: int) -> None:
        """What the group has committed for it."""
        self.committed = self.done = committed
        self.index = index

    def begins_at(self, offset: int) -> None:
        """No record before that was done by anybody in the group; counts only where nothing was committed."""
        if self.done is None and offset >= 0:
            self.done = OffsetAndMetadata(offset)

    def began(self) -> None:
        """Its position was looked up: it begins there, whatever a call has taken from it and not handed out yet. So it
        does when an offset is not in the log any more: else whoever gets it next would be sent elsewhere."""
        if self.state is not None:
            self._sent_elsewhere(self.state)
            self._resume()
            self.begins_at(self.state.moved_to)
            if self.done is not None and self.done.offset in self.state.empty:
                self.done = OffsetAndMetadata(self.state.empty.stop, self.done.metadata)

    def _sent_elsewhere(self, state: PartitionState) -> None:
        if state.was_reset and state.moved_to >= 0:
            state.was_reset = False
            self.resume = state.moved_to

    def _resume(self) -> None:
        unfinished = self.tracker is not None and self.tracker.oldest is not None
        if self.resume is not None and self.handed is None and not self.at_work and not unfinished:
            self.moved(self.resume)

    def goes_on(self) -> None:
        """Records come from where it was sent: with them that place is done."""
        if self.state is not None:
            self._sent_elsewhere(self.state)
        self._resume()
        self.resume = None

    def hand_out(self, first_offset: int, next_offset: int, leader_epoch: int) -> None:
        """Records from `first_offset` to `next_offset` go into the user's hands."""
        self.goes_on()
        self.begins_at(first_offset)
        self.handed = OffsetAndMetadata(next_offset, "", leader_epoch)

    def finish(self) -> None:
        """What was handed out is done."""
        if self.handed is not None:
            self.done, self.handed = self.handed, None
        self._resume()

    def moved(self, offset: int) -> None:
        """The user has sought: that is where the group goes on. What is in hand counts no more."""
        self.handed = self.tracker = self.resume = None
        if self.state is not None:
            self.state.was_reset = False
        self.top = -1
        self.done = OffsetAndMetadata(offset)

    def tracked(self) -> None:
        """The handlers of `run` are further."""
        if self.tracker is not None and self.tracker.committable is not None:
            self.done = OffsetAndMetadata(self.tracker.committable, "", self.tracker.leader_epoch)

    @property
    def is_settled(self) -> bool:
        """Is nothing of it in the user's hands, and may everything that was done be committed?"""
        if self.handed is not None or self.at_work:
            return False
        oldest = None if self.tracker is None else self.tracker.oldest
        return oldest is None or oldest > self.top


class AssignmentState:
    """All of a consumer, by partition and by key. Those that were asked back stay until they are released."""

    def __init__(self) -> None:
        self.by_key: dict[PartitionKey, AssignedPartition] = {}
        self.by_tp: dict[TopicPartition, AssignedPartition] = {}
        self.in_hand: dict[AssignedPartition, None] = {}
        self.lost_in_hand: dict[TopicPartition, None] = {}
        """Partitions that were lost with records in the user's hands, or done and not committed."""
        self.topics_read: set[str] = set()
        """The topics of all current and former partitions."""

    def add(self, owned: AssignedPartition) -> None:
        self.by_key[owned.key] = owned

    def place(self, owned: AssignedPartition, tp: TopicPartition, state: PartitionState) -> None:
        """It is read from now on."""
        owned.tp, owned.state = tp, state
        self.by_tp[tp] = owned
        self.topics_read.add(tp.topic)

    def recreated(self, state: PartitionState) -> None:
        """Start over in a manually assigned partition whose topic has a new id."""
        if (old := self.of(state)) is not None:
            self.remove([old], lost=False)
            new = AssignedPartition((state.topic_id, state.tp.partition), 0)
            new.ready = True
            self.add(new)
            self.place(new, state.tp, state)

    def matching(self, serials: Mapping[PartitionKey, int]) -> list[AssignedPartition]:
        """Those of exactly these adoptions."""
        found = (self.by_key.get(key) for key in serials)
        return [h for h in found if h is not None and h.serial == serials[h.key]]

    def remove(self, assignments: Iterable[AssignedPartition], *, lost: bool) -> None:
        for owned in assignments:
            owned.settle()
            if self.by_key.get(owned.key) is owned:
                del self.by_key[owned.key]
            if owned.tp is not None and self.by_tp.get(owned.tp) is owned:
                del self.by_tp[owned.tp]
                if lost and (owned.handed is not None or owned.done != owned.committed):
                    self.lost_in_hand[owned.tp] = None
            self.in_hand.pop(owned, None)
            owned.handed = None
            owned.gone = True

    def of(self, state: PartitionState) -> AssignedPartition | None:
        """The holding that is read through this state."""
        owned = self.by_tp.get(state.tp)
        return owned if owned is not None and owned.state is state else None

    def finish(self) -> bool:
        """The next call is made: what was in hand is done. False = nothing was."""
        if not self.in_hand:
            return False
        for owned in self.in_hand:
            owned.finish()
        self.in_hand.clear()
        return True

    def due(self) -> dict[AssignedPartition, OffsetAndMetadata]:
        """What is done and not committed. Where a partition began without a committed offset, that place counts too:
        else whoever gets it next would begin somewhere else, and skip what came between."""
        due: dict[AssignedPartition, OffsetAndMetadata] = {}
        for owned in self.by_key.values():
            owned.tracked()
            owned.began()
            if owned.done is not None and owned.done != owned.committed:
                due[owned] = owned.done
        return due
