"""Derive the log of a `__consumer_offsets` partition from the metadata (O5).

The log is not replicated. Each broker appends the records of the metadata commands that it applies. A broker that has
missed commands rebuilds the log from its current metadata. Log offsets are assigned in the metadata, so they are the
same on every broker.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from enum import Enum
from itertools import pairwise

from msgspec.structs import replace

from flyq.groups.offset_records import encode_written
from flyq.metadata.image.group_image import OffsetsPartition
from flyq.metadata.image.records import GroupsChanged, WrittenOffset
from flyq.model.limits import MAX_MEMBER_ID
from flyq.records.builder import encode_batch, hole_batch

MAX_RECORDS_PER_BATCH = 1_000
"""Maximum records per batch of a rebuilt log, or of several commands."""
MAX_BYTES_PER_BATCH = 1024 * 1024
"""Maximum key and value bytes per batch of a rebuilt log, or of several commands."""
MAX_OFFSET_SPAN = 2**30
"""Maximum offset span per batch of a rebuilt log, because segments use 32-bit relative offsets."""
_RECORD_BYTES = MAX_MEMBER_ID + 100
"""An upper bound for the size of a record's key and value, without the group id and the commit's metadata."""


class Step(Enum):
    """What to do with a batch."""

    APPEND = "append"
    SKIP = "skip"
    REBUILD = "rebuild"


def next_step(record: GroupsChanged, log_end: int) -> Step:
    """Decide how to apply a command's batch to a log that ends at `log_end` (O5).

    `record.written` holds the batch's records. The log must be rebuilt if it ends before the batch begins, or inside
    the batch.
    """
    if record.base_offset == log_end:
        return Step.APPEND
    if record.base_offset + len(record.written) <= log_end:
        return Step.SKIP
    return Step.REBUILD


def merged(records: Iterable[GroupsChanged]) -> Iterator[GroupsChanged]:
    """Join consecutive changes of one partition, so that they take one batch. Only their `written` is merged."""
    first: GroupsChanged | None = None
    written: list[WrittenOffset] = []
    size = 0
    for record in records:
        added = sum([len(w.group) + _RECORD_BYTES + (len(w.entry.metadata) if w.entry else 0) for w in record.written])
        if first is not None and (
            record.base_offset != first.base_offset + len(written)
            or record.leader_epoch != first.leader_epoch
            or len(written) + len(record.written) > MAX_RECORDS_PER_BATCH
            or size + added > MAX_BYTES_PER_BATCH
        ):
            yield replace(first, written=tuple(written))
            first, written, size = None, [], 0
        first = first or record
        written += record.written
        size += added
    if first is not None:
        yield replace(first, written=tuple(written))


def batch_of(record: GroupsChanged) -> bytearray:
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
