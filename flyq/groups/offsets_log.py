"""Derive the log of a `__consumer_offsets` partition from the metadata (O5).

The log is not replicated. Each broker appends the records of the metadata commands that it applies. A broker that has
missed commands rebuilds the log from its current metadata. Log offsets are assigned in the metadata, so they are the
same on every broker.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from enum import Enum
from itertools import pairwise

import msgspec

from flyq.groups.offset_records import encode_written
from flyq.metadata.image.group_image import OffsetsPartition
from flyq.metadata.image.records import GroupsChanged, WrittenOffset
from flyq.model.limits import MAX_MEMBER_ID
from flyq.records.builder import encode_batch, hole_batch

MAX_RECORDS_PER_BATCH = 1_000
"""Maximum records per batch of a rebuilt log, or of several commands."""
MAX_BYTES_PER_BATCH = 1024 * 1024
"""Maximum key and value bytes per batch of a rebuilt log, or of several commands."""
MERGE_FROM_CHANGES = 6
"""From this many consecutive changes in a write, they share a batch. With fewer, each has its own, as in Kafka."""
MAX_OFFSET_SPAN = 2**30
"""Maximum offset span per batch of a rebuilt log, because segments use 32-bit relative offsets."""
_RECORD_BYTES = MAX_MEMBER_ID + 100
"""An upper bound for the size of a record's key and value, without the group id and the commit's metadata."""


class Step(Enum):
    """What to do with a batch."""

    APPEND = "append"
    SKIP = "skip"
    REBUILD = "rebuild"


class PendingBatch(msgspec.Struct):
    """The records of consecutive changes of one partition.

    `size` is an upper bound for their bytes. `joined_at` has the base offset of each change after the first.
    """

    base_offset: int
    leader_epoch: int
    written: list[WrittenOffset]
    size: int
    joined_at: list[int] = []


def next_step(record: GroupsChanged | PendingBatch, log_end: int) -> Step:
    """Decide how to apply a command's batch to a log that ends at `log_end` (O5).

    `record.written` holds the batch's records. The log must be rebuilt if it ends before the batch begins, or inside
    the batch.
    """
    if record.base_offset == log_end:
        return Step.APPEND
    if record.base_offset + len(record.written) <= log_end:
        return Step.SKIP
    return Step.REBUILD


def batches_to_append(joined: PendingBatch, log_end: int) -> Iterator[PendingBatch]:
    """Yield the batches in which a log that ends at `log_end` gets the joined changes.

    After a restart or a rebuild, the log can already hold the first of them, which are then left out.
    """
    starts = [joined.base_offset, *joined.joined_at]
    if log_end in starts:
        starts = starts[starts.index(log_end) :]
    if len(starts) >= MERGE_FROM_CHANGES:
        starts = starts[:1]
    for start, end in pairwise([*starts, joined.base_offset + len(joined.written)]):
        written = joined.written[start - joined.base_offset : end - joined.base_offset]
        yield PendingBatch(start, joined.leader_epoch, written, joined.size)


class PendingChanges:
    """The changes that wait to be written, as batches for each partition.

    Consecutive changes are joined at once. Keeping the changes themselves would also keep their group states, which
    the garbage collector would scan, and which would be freed only once they had left the CPU's cache.
    """

    def __init__(self) -> None:
        self.count = 0
        """How many changes were added since the last `take`."""
        self._batches: dict[int, list[PendingBatch]] = {}

    def add(self, change: GroupsChanged) -> None:
        """Join a change to its partition's last batch, or begin a new batch with it."""
        self.count += 1
        size = 0
        for written in change.written:
            size += _RECORD_BYTES + len(written.group)
            if written.entry is not None:
                size += len(written.entry.metadata)
        batches = self._batches.setdefault(change.partition, [])
        last = batches[-1] if batches else None
        if (
            last is not None
            and change.base_offset == last.base_offset + len(last.written)
            and change.leader_epoch == last.leader_epoch
            and len(last.written) + len(change.written) <= MAX_RECORDS_PER_BATCH
            and last.size + size <= MAX_BYTES_PER_BATCH
        ):
            last.written += change.written
            last.size += size
            last.joined_at.append(change.base_offset)
        else:
            batches.append(PendingBatch(change.base_offset, change.leader_epoch, list(change.written), size))

    def take(self) -> dict[int, list[PendingBatch]]:
        """Remove and return the batches, by partition number."""
        batches = self._batches
        self._batches = {}
        self.count = 0
        return batches


def batch_of(record: GroupsChanged | PendingBatch) -> bytearray:
    """Encode the batch of a change, with its base offset and leader epoch."""
    return encode_batch(
        [written.time_ms for written in record.written],
        *encode_written(record.written),
        base_offset=record.base_offset,
        leader_epoch=record.leader_epoch,
    )


Row = tuple[int, int, bytes | None, bytes | None]
"""(log offset, time, key, value)"""


def rebuilt_batches(partition: OffsetsPartition, pause: Callable[[], None] = lambda: None) -> Iterator[bytearray]:
    """Yield the contiguous batches of the whole log, from offset 0 to `next_offset`.

    The records of current commits and of tombstones keep their log offsets and leader epochs. Hole batches, which have
    no records, fill the gaps. `pause` is called between small pieces of work.
    """
    rows = _rows(partition, pause)
    index = 0
    for (epoch, start), (_, end) in pairwise((*partition.epochs, (0, partition.next_offset))):
        last = index
        while last < len(rows) and rows[last][0] < end:
            last += 1
        yield from _epoch_batches(rows[index:last], epoch, start, end)
        index = last
    while rows:  # freeing all rows at once would hold the GIL
        del rows[-MAX_RECORDS_PER_BATCH:]
        pause()


def _rows(partition: OffsetsPartition, pause: Callable[[], None]) -> list[Row]:
    rows: list[Row] = []
    for group_id, group in partition.groups.items():
        rows += _encode_rows(
            {e.log_offset: WrittenOffset(group_id, *key, e, e.time_ms) for key, e in group.offsets.items()}
        )
        pause()
    rows += _encode_rows(
        {t.log_offset: WrittenOffset(t.group, t.topic_id, t.partition, None, t.time_ms) for t in partition.tombstones}
    )
    return sorted(rows, key=_log_offset)


def _encode_rows(by_log_offset: dict[int, WrittenOffset]) -> Iterator[Row]:
    written = list(by_log_offset.values())
    return zip(by_log_offset, [w.time_ms for w in written], *encode_written(written), strict=True)


def _log_offset(row: Row) -> int:
    return row[0]


def _epoch_batches(rows: list[Row], epoch: int, start: int, end: int) -> Iterator[bytearray]:
    """Yield the batches of one leader epoch, covering offsets `start` to `end`."""
    index = 0
    while index < len(rows):
        yield from _holes(start, min(rows[index][0], end), epoch)
        first, size, last = rows[index][0], 0, index
        while (
            last < len(rows)
            and last - index < MAX_RECORDS_PER_BATCH
            and (last == index or size + _size(rows[last]) <= MAX_BYTES_PER_BATCH)
            and rows[last][0] - first < MAX_OFFSET_SPAN
        ):
            size += _size(rows[last])
            last += 1
        yield _sparse_batch(rows[index:last], epoch)
        start, index = rows[last - 1][0] + 1, last
    yield from _holes(start, end, epoch)


def _size(row: Row) -> int:
    return len(row[2] or b"") + len(row[3] or b"")


def _sparse_batch(rows: list[Row], epoch: int) -> bytearray:
    """Encode records at their original offsets, in a batch like those that compaction leaves."""
    first, last = rows[0][0], rows[-1][0]
    contiguous = last - first + 1 == len(rows)
    return encode_batch(
        [row[1] for row in rows],
        [row[2] for row in rows],
        [row[3] for row in rows],
        base_offset=first,
        leader_epoch=epoch,
        offset_deltas=None if contiguous else [row[0] - first for row in rows],
        last_offset_delta=None if contiguous else last - first,
    )


def _holes(start: int, end: int, epoch: int) -> Iterator[bytearray]:
    while start < end:
        last = min(end, start + MAX_OFFSET_SPAN) - 1
        yield hole_batch(start, last, epoch)
        start = last + 1
