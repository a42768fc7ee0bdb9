"""Tracks the returned, processed and committed offsets of a group consumer's partitions. No I/O.

A record counts as processed at the next poll, or, with `consumer.run`, when its handler finishes. Handlers can finish
out of order, so `CommitTracker` keeps commits from passing an unfinished record.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping

from flyq.client.consumer.fetch_state import PartitionState
from flyq.client.group.membership.commit_tracker import CommitTracker
from flyq.client.group.membership.member import PartitionKey
from flyq.client.records import OffsetAndMetadata
from flyq.model.ids import TopicPartition

_UNBATCHED_PREFIX = "flyq-unbatched-until="
"""Begins the metadata of a commit that has not passed a hung batch, so that the partition's next owner splits it."""
_UNBATCHED_METADATA = re.compile(_UNBATCHED_PREFIX + "([0-9]{1,19})")


class AssignedPartition:
    """One assignment of a partition, until it is released or lost.

    Attributes:
        index: The Raft index at which the committed offset was stored. With manual assignment, a commit succeeds only
            if this index is still current (O1).
        serial: The number that distinguishes this assignment from earlier ones of the same partition.
        state: The fetch state, or None until the committed offset has been fetched.
        running_count: The number of records that the handlers of `consumer.run` are processing.
        highest_started: The highest offset for which a handler has started.
        unbatched_until: A batch handler gets the records up to this offset one at a time.
        ready: Whether records may be delivered.
        is_seek_provisional: Whether `done` comes from a seek that may be committed only once the partition is ready.
        reset_offset: The target of an offset reset. `done` is set to it once the earlier records are processed.
        has_uncommitted: Whether the application has received records that no commit covers.
        rewind_offset: The offset to return to if a transaction aborts, or -1 before there is a position.
        is_removed: Whether the partition has been released or lost.
    """

    __slots__ = (
        "_delivered",
        "_done",
        "_hung_until",
        "committed",
        "has_uncommitted",
        "highest_started",
        "index",
        "is_removed",
        "is_seek_provisional",
        "key",
        "ready",
        "reset_offset",
        "revoked",
        "rewind_offset",
        "running_count",
        "serial",
        "state",
        "tp",
        "tracker",
        "unbatched_until",
    )  # fmt: skip

    def __init__(self, key: PartitionKey, serial: int) -> None:
        self.key = key
        self.serial = serial
        self.tp: TopicPartition | None = None
        self.state: PartitionState | None = None
        self.index = 0
        self._delivered: OffsetAndMetadata | None = None
        self._done: OffsetAndMetadata | None = None
        self.committed: OffsetAndMetadata | None = None
        self.tracker: CommitTracker | None = None
        self.running_count = 0
        self.highest_started = -1
        self.unbatched_until = -1
        self._hung_until = -1
        self.ready = False
        self.is_seek_provisional = False
        self.reset_offset: int | None = None
        self.has_uncommitted = False
        self.rewind_offset = -1
        self.revoked = False
        self.is_removed = False

    def close_cursor(self) -> None:
        """Stop the partition's open cursor, if any, so that `delivered` and `done` include the records it returned.

        A cursor yields fetched records to the application one by one, and records its progress only when it is closed.
        """
        if self.state is not None:
            self.state.close_cursor()

    @property
    def delivered(self) -> OffsetAndMetadata | None:
        """The offset after the records that the application is processing, if any."""
        self.close_cursor()
        return self._delivered

    @delivered.setter
    def delivered(self, offset: OffsetAndMetadata | None) -> None:
        self.close_cursor()
        self._delivered = offset

    @property
    def done(self) -> OffsetAndMetadata | None:
        """The offset after the processed records, which is the offset to commit."""
        self.close_cursor()
        return self._done

    @done.setter
    def done(self, offset: OffsetAndMetadata | None) -> None:
        self.close_cursor()
        self._done = offset

    def done_within(self, limit: int | None) -> OffsetAndMetadata | None:
        done = self.done
        return done if done is None or limit is None or done.offset <= limit else OffsetAndMetadata(limit)

    def revoke(self) -> None:
        """Stop delivering records of this partition."""
        self.close_cursor()
        self.revoked = True

    def start_from_committed(self, committed: OffsetAndMetadata | None, index: int) -> None:
        """Start from the group's committed offset."""
        self.committed = self.done = committed
        self.index = index
        self.rewind_offset = -1 if committed is None else committed.offset
        if committed is not None and (match := _UNBATCHED_METADATA.fullmatch(committed.metadata)):
            self.unbatched_until = self._hung_until = int(match[1])

    def mark_hung(self, last_offset: int) -> None:
        """Have a hung batch's records handled one at a time if they are read again, even by another process."""
        self._hung_until = max(self._hung_until, last_offset)
        self.unbatched_until = max(self.unbatched_until, last_offset)
        if (done := self.done) is not None:
            self.done = OffsetAndMetadata(done.offset, self._metadata_at(done.offset), done.leader_epoch)

    def _metadata_at(self, offset: int) -> str:
        return f"{_UNBATCHED_PREFIX}{self._hung_until}" if offset <= self._hung_until else ""

    def mark_committed(self, offset: OffsetAndMetadata, index: int) -> None:
        """Record that `offset` was committed at this Raft index."""
        self.committed, self.index, self.rewind_offset = offset, index, offset.offset
        if self.tracker is not None:
            # After a seek during the commit, the tracker's records can precede `offset` and still be uncommitted.
            self.has_uncommitted = self.tracker.last >= offset.offset or self._done != offset
        else:
            latest = self.delivered or self.done
            self.has_uncommitted = latest is not None and latest.offset > offset.offset

    def rewind(self) -> int | None:
        """Discard uncommitted progress after a transaction aborts. Return the offset to seek to, if one is needed."""
        if not self.has_uncommitted:
            self.sync_with_tracker()
            self.finish()
            self.tracker = None
            return None
        self.record_seek(self.rewind_offset)
        self.has_uncommitted = False
        if self.committed is not None and self.committed.offset == self.rewind_offset:
            self.done = self.committed
        return self.rewind_offset

    def set_default_start(self, offset: int) -> None:
        """Use the starting position as `done`, unless there is a committed or processed offset."""
        if self.done is None and offset >= 0:
            self.done, self.rewind_offset = OffsetAndMetadata(offset), offset

    def sync_with_position(self) -> None:
        """Set `done` from the starting position or an offset reset, and advance it past compacted offsets.

        Otherwise the partition's next owner would resolve the start or the reset again, possibly to a different offset.
        The offset is taken from `state.moved_to`, the target of the last seek or reset, because `state.position` also
        counts records that a poll has collected but not returned.
        """
        if self.state is not None:
            self._record_reset(self.state)
            self._apply_reset_if_idle()
            self.set_default_start(self.state.moved_to)
            if self.done is not None:
                self.done = self.skip_gap(self.done)

    def skip_gap(self, offset: OffsetAndMetadata) -> OffsetAndMetadata:
        """Advance `offset` past the offsets after it that are known to have no record."""
        if self.state is not None and offset.offset in self.state.compacted_offsets:
            return OffsetAndMetadata(self.state.compacted_offsets.stop, offset.metadata)
        return offset

    def _record_reset(self, state: PartitionState) -> None:
        if state.was_reset and state.moved_to >= 0:
            state.was_reset = False
            self.reset_offset = state.moved_to

    def _apply_reset_if_idle(self) -> None:
        unfinished = self.tracker is not None and self.tracker.oldest is not None
        if self.reset_offset is not None and self.delivered is None and not self.running_count and not unfinished:
            self.record_seek(self.reset_offset)

    def resolve_pending_reset(self) -> None:
        """Apply or discard a pending offset reset, because records from the new position are being delivered."""
        if self.state is not None:
            self._record_reset(self.state)
        self._apply_reset_if_idle()
        self.reset_offset = None

    def mark_delivered(self, first_offset: int, next_offset: int, leader_epoch: int) -> None:
        """Record that the application has received the records from `first_offset` to `next_offset` (exclusive)."""
        self.resolve_pending_reset()
        self.set_default_start(first_offset)
        self.delivered = OffsetAndMetadata(next_offset, "", leader_epoch)
        self.has_uncommitted = True

    def finish(self) -> None:
        """Mark the delivered records as processed."""
        if self.delivered is not None:
            self.done, self.delivered = self.delivered, None
        self._apply_reset_if_idle()

    def record_seek(self, offset: int) -> None:
        """Make a seek's target the offset to commit. Records still being processed no longer affect `done`."""
        self.delivered = self.tracker = self.reset_offset = None
        if self.state is not None:
            self.state.was_reset = False
        self.highest_started = -1
        self.done = OffsetAndMetadata(offset)
        if not self.has_uncommitted:
            self.rewind_offset = offset

    def sync_with_tracker(self) -> None:
        """Advance `done` to the progress of the handlers of `consumer.run`."""
        if self.tracker is not None and self.tracker.committable is not None:
            offset = self.tracker.committable
            self.done = OffsetAndMetadata(offset, self._metadata_at(offset), self.tracker.leader_epoch)

    @property
    def is_drained(self) -> bool:
        """Whether no record is being processed, and every finished record is committable."""
        if self.delivered is not None or self.running_count:
            return False
        oldest = None if self.tracker is None else self.tracker.oldest
        return oldest is None or oldest > self.highest_started


class AssignmentState:
    """A consumer's partitions, by (topic ID, partition) and by `TopicPartition`.

    A revoked partition stays here until the consumer releases it.
    """

    def __init__(self) -> None:
        self.by_key: dict[PartitionKey, AssignedPartition] = {}
        self.by_tp: dict[TopicPartition, AssignedPartition] = {}
        self.processing: dict[AssignedPartition, None] = {}
        """An ordered set of the partitions whose delivered records the application is still processing."""
        self.lost_uncommitted: dict[TopicPartition, None] = {}
        """Partitions that were lost while they had records being processed, or processed but uncommitted."""
        self.removed_uncommitted: set[TopicPartition] = set()
        """Partitions that were lost or released with uncommitted records. An open transaction may contain the output
        of those records, and must then not commit."""
        self.topics_read: set[str] = set()
        """The topics of all current and former partitions."""
        self.commit_limits: Callable[[], Mapping[AssignedPartition, int]] = dict
        """Returns the offsets that commits must not pass, although a seek has."""

    def add(self, owned: AssignedPartition) -> None:
        self.by_key[owned.key] = owned

    def attach(self, owned: AssignedPartition, tp: TopicPartition, state: PartitionState) -> None:
        """Attach the partition's `TopicPartition` and fetch state, once fetching begins."""
        owned.tp, owned.state = tp, state
        self.by_tp[tp] = owned
        self.topics_read.add(tp.topic)

    def recreated(self, state: PartitionState) -> None:
        """Discard the progress of a manually assigned partition, because its topic was recreated with a new ID."""
        if (old := self.of(state)) is not None:
            self.remove([old], lost=False)
            new = AssignedPartition((state.topic_id, state.tp.partition), 0)
            new.ready = True
            self.add(new)
            self.attach(new, state.tp, state)

    def matching(self, serials: Mapping[PartitionKey, int]) -> list[AssignedPartition]:
        """Return the partitions whose current assignment has the given serial number."""
        found = (self.by_key.get(key) for key in serials)
        return [owned for owned in found if owned is not None and owned.serial == serials[owned.key]]

    def remove(self, assignments: Iterable[AssignedPartition], *, lost: bool) -> None:
        for owned in assignments:
            owned.close_cursor()
            if self.by_key.get(owned.key) is owned:
                del self.by_key[owned.key]
            if owned.tp is not None and self.by_tp.get(owned.tp) is owned:
                del self.by_tp[owned.tp]
                if owned.has_uncommitted:
                    self.removed_uncommitted.add(owned.tp)
                if lost and (owned.delivered is not None or owned.done != owned.committed):
                    self.lost_uncommitted[owned.tp] = None
            self.processing.pop(owned, None)
            owned.delivered = None
            owned.is_removed = True

    def of(self, state: PartitionState) -> AssignedPartition | None:
        """Return the assigned partition that uses this fetch state, if any."""
        owned = self.by_tp.get(state.tp)
        return owned if owned is not None and owned.state is state else None

    def finish(self) -> bool:
        """Mark all delivered records as processed. Return whether there were any."""
        if not self.processing:
            return False
        for owned in self.processing:
            owned.finish()
        self.processing.clear()
        return True

    def forget_unfinished(self) -> None:
        """Keep the records that the application is still processing out of every later commit."""
        for owned in self.processing:
            owned.delivered = None
        self.processing.clear()

    def offsets_to_commit(self) -> dict[AssignedPartition, OffsetAndMetadata]:
        """Return the offsets that are processed but not committed.

        This includes the starting position of a partition without a committed offset. Otherwise the partition's next
        owner could start at a later offset and skip the records in between.
        """
        offsets_to_commit: dict[AssignedPartition, OffsetAndMetadata] = {}
        limits = self.commit_limits()
        for owned in self.by_key.values():
            owned.sync_with_tracker()
            owned.sync_with_position()
            done = owned.done_within(limits.get(owned))
            if done is not None and done != owned.committed and not owned.is_seek_provisional:
                offsets_to_commit[owned] = done
        return offsets_to_commit

    def offsets_after_delivered(self) -> dict[AssignedPartition, OffsetAndMetadata]:
        """Like `offsets_to_commit`, but include the records that the application is still processing."""
        offsets = self.offsets_to_commit()
        for owned in self.processing:
            if owned.delivered is not None and (offset := owned.skip_gap(owned.delivered)) != owned.committed:
                offsets[owned] = offset
        return offsets
