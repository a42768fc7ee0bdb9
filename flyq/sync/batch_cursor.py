"""Tracks an application thread's progress through a fetched batch.

The asyncio consumer counts records as delivered only when `settle` runs in the loop, which happens periodically and
before any other call. Seek, pause, position and commits therefore see exactly what the thread has received. A group
consumer is notified of the first record immediately, so that the partition is not released during processing (O3). All
received records except the newest count as processed.
"""

from __future__ import annotations

from flyq.client.consumer.consumer import Consumer
from flyq.client.consumer.pending_records import Chunk
from flyq.client.group.assignment import AssignedPartition
from flyq.client.group.consumer import GroupConsumer
from flyq.client.records import ConsumerRecord


class BatchCursor:
    """`hand_next` is the thread's, the rest the loop's. Each side reads what the other writes: single values."""

    __slots__ = ("_chunk", "_first", "_generation", "_group", "_handed", "_owned", "_records", "_settled", "_state")

    def __init__(self, chunk: Chunk, consumer: Consumer) -> None:
        self._chunk = chunk
        self._state = chunk.state
        self._generation = chunk.generation
        self._first = chunk.at
        self._records: list[ConsumerRecord] = chunk.records[chunk.at :]
        self._handed = 0
        self._settled = 0
        self._group = consumer if isinstance(consumer, GroupConsumer) else None
        self._owned: AssignedPartition | None = (
            self._group._session.assignments.of(chunk.state) if self._group else None
        )

    def hand_next(self) -> ConsumerRecord | None:
        """The next record; None = there is none left, or the partition does not go on from here (seek, pause, reset),
        or may not be handed out now (O3), or the user is to be told of a conflict first."""
        at = self._handed
        if at >= len(self._records) or self._state.generation != self._generation:
            return None
        if self._group is not None:
            session = self._group._session
            if session.conflict is not None or not (self._owned and session.may_hand_out(self._owned)):
                return None
        self._handed = at + 1
        return self._records[at]

    def settle(self) -> None:
        """The position moves behind what the thread has had."""
        handed, settled, chunk = self._handed, self._settled, self._chunk
        self._settled = handed
        if handed == settled or not chunk.is_valid or chunk.at != self._first + settled:
            return
        chunk.take(handed - settled)
        if self._group is not None and self._owned is not None:
            self._owned.finish()
            if handed - settled > 1:
                before = self._records[handed - 2]
                self._owned.hand_out(self._records[settled].offset, before.offset + 1, before.leader_epoch)
                self._owned.finish()
            newest = self._records[handed - 1]
            self._group._in_hand(self._owned, newest.offset, newest)
