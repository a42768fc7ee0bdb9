"""Decides which output belongs in the next transaction of an exactly-once run. No I/O.

A record's *output* is what its handler sends. A transaction must contain the output of exactly those records that its
offsets cover. Handlers finish out of order, so a record's output is held back until all earlier records of its
partition have finished. A commit therefore never waits for a handler, and a slow record delays only its own partition.
"""

from __future__ import annotations

from typing import NamedTuple

from flyq.client.group.assignment import AssignedPartition, AssignmentState, CommitTracker
from flyq.client.producer.attempt import Send
from flyq.client.records import OffsetAndMetadata


class OutputTracker(CommitTracker):
    """A `CommitTracker` with the output of its finished records.

    `ready` has the output of the records that finished in order. `held` maps the offset of each other finished record
    to its output and that output's size.
    """

    __slots__ = ("generation", "held", "owned", "ready", "ready_size")

    def __init__(self, owned: AssignedPartition, generation: int) -> None:
        super().__init__()
        self.owned = owned
        self.generation = generation
        self.ready: list[Send] = []
        self.ready_size = 0
        self.held: dict[int, tuple[list[Send], int]] = {}


class Output(NamedTuple):
    """The content of one transaction.

    `sources` are the input partitions whose records produced `sends`. The transaction must not commit if the consumer
    has lost one of them.
    """

    sends: list[Send]
    offsets: dict[AssignedPartition, OffsetAndMetadata]
    sources: set[AssignedPartition]


class Outputs:
    """The output that is not in a transaction yet. `size` is its approximate memory in bytes."""

    def __init__(self, assignments: AssignmentState) -> None:
        self.size = 0
        self._assignments = assignments
        self._generation = 0
        self._trackers: dict[OutputTracker, None] = {}

    def new_tracker(self, owned: AssignedPartition) -> OutputTracker:
        return OutputTracker(owned, self._generation)

    def add(self, tracker: OutputTracker, offset: int, sends: list[Send], size: int) -> None:
        """Add a record's output. The caller must mark the record as finished before the next `take`."""
        if tracker.generation != self._generation:
            return  # a transaction has aborted since the record was read, so it will be read again
        self._trackers[tracker] = None
        self.size += size
        if not tracker.held and offset == tracker._order[0]:
            tracker.ready += sends
            tracker.ready_size += size
        else:
            tracker.held[offset] = (sends, size)

    def take(self) -> Output:
        """Remove the output of the committable records, in offset order within each partition."""
        output = Output([], {}, set())
        for tracker in list(self._trackers):
            owned, sends = tracker.owned, tracker.ready
            self.size -= tracker.ready_size
            tracker.ready, tracker.ready_size = [], 0
            # After a seek, the offset no longer depends on this tracker, so nothing is gained by holding its output.
            is_current = tracker is owned.tracker and not owned.is_removed
            end = tracker.committable or 0 if is_current else tracker.last + 1
            for offset in sorted(offset for offset in tracker.held if offset < end):
                held, size = tracker.held.pop(offset)
                sends += held
                self.size -= size
            if not tracker.held:
                del self._trackers[tracker]
            if sends and not owned.is_removed:  # the next owner of a lost partition produces this output again
                output.sends.extend(sends)
                output.sources.add(owned)
        output.offsets.update(self._assignments.offsets_to_commit())
        return output

    def discard(self) -> None:
        """Drop all output, including that of handlers that are still running. Every partition must be rewound."""
        self._generation += 1
        self._trackers.clear()
        self.size = 0
