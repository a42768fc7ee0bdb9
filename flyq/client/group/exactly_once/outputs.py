"""Decides which output belongs in the next transaction of an exactly-once run. No I/O.

A record's *output* is what its handler sends. A transaction must contain the output of exactly those records that its
offsets cover. Handlers finish out of order, so a record's output is *early* until all earlier records of its partition
have finished, and is then *ready*. A commit therefore never waits for a handler, and a slow record delays only its own
partition. A transaction takes a prefix of each partition's ready output.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from itertools import chain
from math import inf
from operator import attrgetter
from typing import NamedTuple

import msgspec

from flyq.client.group.membership.assignment import AssignedPartition, AssignmentState
from flyq.client.group.membership.commit_tracker import CommitTracker
from flyq.client.producer.transactions.attempt import Send
from flyq.client.records import ConsumerRecord, OffsetAndMetadata
from flyq.model.errors import FlyqError
from flyq.model.limits import MAX_COMMIT_ENTRIES


class RecordOutput(msgspec.Struct, gc=False, eq=False):
    """The output of one input record, or of a batch that begins at `offset`.

    Attributes:
        size: The approximate memory in bytes.
        record: The input record, if a dead letter may still replace `sends`.
        rejection: Why the handler's output could not be written. `sends` then has the dead letter, if there is one.
        report: Emits the event for a dead letter, once it is committed.
        in_order: Whether the offset after this record may be committed. A seek can leave earlier records unfinished.
        batch_end: The last offset of a batch, to which `leader_epoch` belongs, or None for a single record.
    """

    offset: int
    leader_epoch: int
    sends: tuple[Send, ...]  # unlike a list, the garbage collector stops tracking it
    size: int
    record: ConsumerRecord | None = None
    rejection: FlyqError | None = None
    report: Callable[[], None] | None = None
    in_order: bool = True
    batch_end: int | None = None


class OutputTracker(CommitTracker):
    """A `CommitTracker` with the early output of its records, by offset."""

    def __init__(self, owned: AssignedPartition, generation: int) -> None:
        super().__init__()
        self.owned = owned
        self.generation = generation
        self.early: dict[int, RecordOutput] = {}


class Limits(NamedTuple):
    """The limits of one transaction. It takes at least one record that is not rejected, if there is one."""

    size: float
    records: float
    sends: float


class Output:
    """The content of one transaction.

    Attributes:
        records: The output by input partition. The transaction must not commit if the consumer has lost one of them.
        count: The number of records that are not rejected.
        is_full: Whether a limit left output or offsets for a later transaction.
    """

    def __init__(self) -> None:
        self.records: dict[AssignedPartition, list[RecordOutput]] = {}
        self.offsets: dict[AssignedPartition, OffsetAndMetadata] = {}
        self.partitions: set[AssignedPartition] = set()
        self.sends: list[Send] = []
        self.size = 0
        self.count = 0
        self.is_full = False

    def rejected(self) -> list[tuple[AssignedPartition, RecordOutput]]:
        if self.count == sum(map(len, self.records.values())):
            return []
        return [(owned, entry) for owned, entries in self.records.items() for entry in entries if entry.rejection]


class Outputs:
    """The output that is not in a transaction.

    Attributes:
        size: Its approximate memory in bytes.
        early_size: The part of `size` that is not ready.
        stops_at_rejections: Whether a rejected record and the later records of its partition must stay uncommitted.
    """

    def __init__(self, assignments: AssignmentState) -> None:
        self.size = 0
        self.early_size = 0
        self.stops_at_rejections = False
        self._assignments = assignments
        self._generation = 0
        self._ready: dict[AssignedPartition, deque[RecordOutput]] = {}
        """The partitions take turns in this order."""
        self._with_early: dict[AssignedPartition, OutputTracker] = {}

    def new_tracker(self, owned: AssignedPartition) -> OutputTracker:
        if (previous := self._with_early.get(owned)) is not None:
            self._release(previous, is_replaced=True)
        return OutputTracker(owned, self._generation)

    def add(self, tracker: OutputTracker, entry: RecordOutput) -> None:
        """Add a record's output. The caller must mark the record as finished before the next `take`."""
        if tracker.generation != self._generation:
            return  # a transaction has aborted since the record was read, so it will be read again
        owned = tracker.owned
        self.size += entry.size
        if tracker is not owned.tracker:
            self._release(tracker, is_replaced=True)
            entry.in_order = False
        elif tracker.early or entry.offset != tracker._order[0]:
            tracker.early[entry.offset] = entry
            self.early_size += entry.size
            self._with_early[owned] = tracker
            return
        (self._ready.get(owned) or self._queue(owned)).append(entry)

    def _queue(self, owned: AssignedPartition) -> deque[RecordOutput]:
        return self._ready.setdefault(owned, deque())

    def release_early(self) -> None:
        """Make the early output ready if all earlier records of its partition have finished."""
        for owned, tracker in list(self._with_early.items()):
            self._release(tracker, is_replaced=tracker is not owned.tracker or owned.is_removed)

    def _release(self, tracker: OutputTracker, *, is_replaced: bool) -> None:
        # After a seek, the offset no longer depends on the tracker, so nothing is gained by delaying its output.
        if not tracker.early:
            return
        end, queue = tracker.committable or 0, self._queue(tracker.owned)
        for offset in sorted(offset for offset in tracker.early if offset < end or is_replaced):
            entry = tracker.early.pop(offset)
            entry.in_order = offset < end
            self.early_size -= entry.size
            queue.append(entry)
        if not tracker.early:
            del self._with_early[tracker.owned]

    def take(self, output: Output, limits: Limits, step_size: float) -> bool:
        """Move about `step_size` bytes of ready output, and their offsets, to `output`. Return whether more fits."""
        self.release_early()
        finished = self._assignments.offsets_to_commit()
        for owned in finished.keys() - self._ready.keys():
            self._ready[owned] = deque()
        step_end, output.is_full, at_limit = output.size + step_size, False, False
        # Revoked partitions go first, because their next owner is waiting.
        for owned in sorted(self._ready, key=lambda owned: not owned.revoked):
            queue = self._ready[owned]
            if owned.is_removed:  # the next owner produces this output again
                self.size -= sum(entry.size for entry in self._ready.pop(owned))
                continue
            if len(output.partitions) >= MAX_COMMIT_ENTRIES and owned not in output.partitions:
                output.is_full = at_limit = True
                continue
            if queue and not output.is_full and not self._take_all(output, owned, limits, step_end):
                at_limit = self._take_prefix(output, owned, limits, step_end)
            if queue:
                continue
            if owned in finished:
                output.offsets[owned] = finished[owned]
                output.partitions.add(owned)
            else:
                output.offsets.pop(owned, None)  # a seek has returned to the committed offset
                del self._ready[owned]
        return output.is_full and not at_limit

    def _take_all(self, output: Output, owned: AssignedPartition, limits: Limits, step_end: float) -> bool:
        """Fast path of `_take_prefix`, for a partition whose ready output all fits. Return whether it applied."""
        queue = self._ready[owned]
        if output.count + len(queue) > limits.records or limits.sends < inf:
            return False
        size = sum(map(attrgetter("size"), queue))
        if output.size + size > min(limits.size, step_end) or any(map(attrgetter("rejection"), queue)):
            return False
        output.records.setdefault(owned, []).extend(queue)
        output.sends.extend(chain.from_iterable(map(attrgetter("sends"), queue)))
        output.partitions.add(owned)
        output.size, output.count, self.size = output.size + size, output.count + len(queue), self.size - size
        queue.clear()
        return True

    def _take_prefix(self, output: Output, owned: AssignedPartition, limits: Limits, step_end: float) -> bool:
        """Move a partition's first records to `output`. Return whether one of `limits` was reached."""
        queue, sends, size, count = self._ready[owned], output.sends, output.size, output.count
        max_size, max_records, max_sends = limits
        taken: list[RecordOutput] = []
        at_limit, may_end = False, True
        for entry in queue:
            if may_end and count:
                at_limit = (
                    size + entry.size > max_size or count >= max_records or len(sends) + len(entry.sends) > max_sends
                )
                if at_limit or size >= step_end:
                    output.is_full = True
                    break
            if entry.rejection is None:
                count += 1
            elif self.stops_at_rejections:
                break
            taken.append(entry)
            sends += entry.sends
            size += entry.size
            may_end = entry.in_order
        while taken and not taken[-1].in_order and len(taken) < len(queue):  # a rejected record follows
            entry = taken.pop()
            del sends[len(sends) - len(entry.sends) :]
            size, count = size - entry.size, count - 1
        if len(taken) == len(queue):
            queue.clear()
        elif taken:
            for _ in taken:
                queue.popleft()
            last = taken[-1]
            output.offsets[owned] = OffsetAndMetadata((last.batch_end or last.offset) + 1, "", last.leader_epoch)
        if taken:
            output.records.setdefault(owned, []).extend(taken)
            output.partitions.add(owned)
        self.size -= size - output.size
        output.size, output.count = size, count
        return at_limit

    def committed(self, output: Output) -> None:
        """Give the other partitions their turn."""
        for owned in output.partitions:
            if queue := self._ready.pop(owned, None):
                self._ready[owned] = queue

    def put_back(self, output: Output) -> None:
        """Return the output of an aborted transaction, so that the next one begins with it."""
        for owned, entries in output.records.items():
            self._queue(owned).extendleft(reversed(entries))
            self.size += sum(entry.size for entry in entries)

    def discard(self) -> None:
        """Drop all output, including that of handlers that are still running. Every partition must be rewound."""
        self._generation += 1
        self._ready.clear()
        self._with_early.clear()
        self.size = self.early_size = 0
