"""Decoded records that the application has not received yet: `Chunk` per partition, and `PollBuffer` per poll."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from flyq.client.consumer.fetch_state import PartitionState
from flyq.client.records import ConsumerRecord
from flyq.model.ids import TopicPartition


class Chunk:
    """The records of consecutive batches of one partition. Those before the index `at` have been returned."""

    __slots__ = ("at", "generation", "next_offset", "records", "state")

    def __init__(self, state: PartitionState, records: Sequence[ConsumerRecord], next_offset: int) -> None:
        self.state = state
        self.generation = state.generation
        self.records = records
        self.next_offset = next_offset
        self.at = 0

    @property
    def is_valid(self) -> bool:
        """Whether the records may still be returned: no seek, reset or refetch has happened since they were decoded.

        This also closes the partition's cursor, if one is open. A cursor yields records to the application one by
        one, and updates `at` only when it is closed.
        """
        self.state.close_cursor()
        return self.generation == self.state.generation

    def take(self, limit: int) -> list[ConsumerRecord]:
        """Return between one and `limit` records, and move the position past them."""
        records = list(self.records[self.at : self.at + limit])
        self.at += len(records)
        self.state.position = records[-1].offset + 1 if self.at < len(self.records) else self.next_offset
        return records


class _StartPosition:
    """A partition's position before a poll took records from it."""

    __slots__ = ("moves", "position", "state", "topic_id")

    def __init__(self, state: PartitionState) -> None:
        self.state = state
        self.position = state.position
        self.moves = state.moves
        self.topic_id = state.topic_id


class PollBuffer:
    """The records that one poll has collected, and the positions to restore if the poll is cancelled."""

    __slots__ = ("_starts", "count", "records")

    def __init__(self) -> None:
        self.records: dict[TopicPartition, list[ConsumerRecord]] = {}
        self.count = 0
        self._starts: dict[TopicPartition, _StartPosition] = {}

    def add(self, chunk: Chunk, limit: int) -> None:
        state = chunk.state
        tp = state.tp
        start = self._starts.get(tp)
        if start is not None and start.state is not state:
            self.drop(tp)  # the records collected so far were read under an earlier assignment
        # `moves` counts seeks and offset resets. Save the position again after one, so that cancelling cannot undo it.
        if start is None or start.state is not state or start.moves != state.moves:
            self._starts[tp] = _StartPosition(state)
        records = chunk.take(limit)
        self.count += len(records)
        if tp in self.records:
            self.records[tp] += records
        else:
            self.records[tp] = records

    def drop(self, tp: TopicPartition) -> None:
        """Discard the records collected from a partition, for example after a seek."""
        self._starts.pop(tp, None)
        self.count -= len(self.records.pop(tp, ()))

    def drop_stale(self, assigned: Mapping[TopicPartition, PartitionState]) -> None:
        """Drop the records of partitions that have been unassigned or recreated since they were read."""
        for tp, start in list(self._starts.items()):
            if assigned.get(tp) is not start.state or start.topic_id != start.state.topic_id:
                self.drop(tp)

    def starts(self) -> Iterator[tuple[PartitionState, int]]:
        """Yield each partition with the position to restore, unless a seek or reset came after it was saved."""
        for start in self._starts.values():
            if start.state.moves == start.moves:
                yield start.state, start.position
