"""The fast path of `send_many`: appends records as columns, looping in Python only to split them by partition.

`PER_RECORD` is the overhead of one record in bytes, and `EMPTY_SIZE` is the size of a batch without records.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence
from itertools import accumulate
from operator import itemgetter
from typing import Any, NamedTuple

from flyq.client.producer.accumulator import Accumulator
from flyq.client.producer.batch import EMPTY_SIZE
from flyq.client.producer.callers import current_caller
from flyq.client.producer.checked_record import PER_RECORD
from flyq.client.producer.queues import PartitionQueue, Span, TopicQueues
from flyq.client.producer.routing import STICKY_BYTES
from flyq.records.message import Message

_BYTES_OR_NONE = {bytes, type(None)}
_TUPLE = {tuple}
_MESSAGE = {Message}


class Columns(NamedTuple):
    """Records without headers or timestamps. `keys` is None if no record has a key.

    `size` is the total size of the keys and values in bytes, plus `PER_RECORD` for each record.
    """

    keys: Sequence[bytes | None] | None
    values: Sequence[bytes | None]
    size: int


def columns_of(keys: Sequence[bytes | None] | None, values: Sequence[bytes | None]) -> Columns:
    size = PER_RECORD * len(values) + _total_bytes(values)
    return Columns(keys, values, size if keys is None else size + _total_bytes(keys))


def _total_bytes(column: Sequence[bytes | None]) -> int:
    try:
        return sum(map(len, column))  # type: ignore[arg-type]
    except TypeError:
        return sum([len(entry) for entry in column if entry is not None])


def as_columns(records: Sequence[Any]) -> Columns | None:
    """Convert a list of values, of (key, value) pairs, or of messages without headers and timestamps to columns.

    Returns None for anything else, such as mixed lists, headers or wrong types.
    """
    if records and type(records[0]) is tuple and len(records[0]) != 2:
        return None
    kinds = set(map(type, records))
    if kinds <= _BYTES_OR_NONE:
        return columns_of(None, records)
    if kinds == _TUPLE and set(map(len, records)) == {2}:
        keys = list(map(itemgetter(0), records))
        values = list(map(itemgetter(1), records))
    elif kinds == _MESSAGE and not any(m.headers or m.timestamp is not None for m in records):
        keys = [m.key for m in records]
        values = [m.value for m in records]
    else:
        return None
    if set(map(type, values)) <= _BYTES_OR_NONE and (kinds := set(map(type, keys))) <= _BYTES_OR_NONE:
        return columns_of(None if bytes not in kinds else keys, values)
    return None


def sizes_of(columns: Columns) -> list[int]:
    """Return the size of each record in bytes, including its overhead."""
    values = columns.values
    value_sizes = [len(v) + PER_RECORD if v is not None else PER_RECORD for v in values]
    if columns.keys is None:
        return value_sizes
    return [size + len(key) if key is not None else size for size, key in zip(value_sizes, columns.keys, strict=True)]


def needs_routing_by_record(topic: TopicQueues, columns: Columns) -> bool:
    """Whether keyless records are among keyed ones, and may be too many for one turn of the sticky partition."""
    if columns.keys is None or columns.size <= STICKY_BYTES or topic.count == 1:
        return False
    return None in columns.keys and topic.partitioner.keyless_run(topic.count)


def group_by_partition(
    topic: TopicQueues, columns: Columns, partition: int | None
) -> dict[int, list[int] | None] | None:
    """Map each target partition to the indexes of its records, or to None if that partition gets every record.

    Returns None for keyless records with a sticky partitioner, which `extend_sticky` places batch by batch.
    """
    count = topic.count
    if partition is not None:
        return {partition: None}
    keys = columns.keys
    if keys is None:
        if topic.partitioner.keyless_run(count):  # the partitioner is sticky
            return None
        chosen: Sequence[int] = [topic.partitioner.for_keyless(count) for _ in columns.values]
    elif None in keys:
        if topic.partitioner.keyless_run(count):
            topic.keyless_queue(topic.batch_limit)  # switches the sticky partition if that is due
        chosen = [
            topic.partitioner.for_key(key, count) if key is not None else topic.partitioner.for_keyless(count)
            for key in keys
        ]
    else:
        chosen = topic.partitioner.for_keys(keys, count)  # type: ignore[arg-type]
    groups: dict[int, list[int]] = {number: [] for number in set(chosen)}
    if len(groups) == 1:
        return dict.fromkeys(groups)
    appends = {number: group.append for number, group in groups.items()}
    for index, number in enumerate(chosen):
        appends[number](index)
    return {**groups}


def pick(columns: Columns, indices: list[int]) -> Columns:
    if len(indices) == 1:
        index = indices[0]
        return columns_of(None if columns.keys is None else (columns.keys[index],), (columns.values[index],))
    getter = itemgetter(*indices)
    return columns_of(None if columns.keys is None else getter(columns.keys), getter(columns.values))


class _ColumnCursor:
    """Splits columns into batches. `index` is the next record; the records before it total `consumed_bytes`.

    Per-record sizes are computed only if the records do not all fit into one batch.
    """

    __slots__ = ("_ends", "columns", "consumed_bytes", "count", "index")

    def __init__(self, columns: Columns) -> None:
        self.columns = columns
        self.count = len(columns.values)
        self.index = self.consumed_bytes = 0
        self._ends: list[int] | None = None

    def next_size(self) -> int:
        keys, values, _ = self.columns
        return PER_RECORD + len(values[self.index] or b"") + len((keys and keys[self.index]) or b"")

    def take_about(self, wanted: int, room: int) -> Columns:
        """Like `take`, but stop near `wanted` bytes. The mean size usually finds that point without each one's size."""
        keys, values, total = self.columns
        if self._ends is None and wanted < min(room, total - self.consumed_bytes):
            part = slice(self.index, self.index + wanted * self.count // total + 1)
            taken = columns_of(None if keys is None else keys[part], values[part])
            if taken.size <= min(room, wanted + STICKY_BYTES):
                self.index += len(taken.values)
                self.consumed_bytes += taken.size
                return taken
        return self.take(min(room, wanted + self.next_size()))

    def take(self, room: int) -> Columns:
        """Consume as many records as fit into `room` bytes, but at least one."""
        keys, values, total = self.columns
        start, consumed_bytes = self.index, self.consumed_bytes
        if total - consumed_bytes <= room:
            stop, end = self.count, total
        else:
            ends = self._ends = self._ends or list(accumulate(sizes_of(self.columns)))
            stop = max(bisect_right(ends, consumed_bytes + room), start + 1)
            end = ends[stop - 1]
        self.index, self.consumed_bytes = stop, end
        if stop - start < self.count:
            keys, values = None if keys is None else keys[start:stop], values[start:stop]
        return Columns(keys, values, end - consumed_bytes)


def extend(accumulator: Accumulator, queue: PartitionQueue, columns: Columns, timestamp: int, now: float) -> list[Span]:
    """Append all records to the queue, opening batches as needed. Each record must fit into a batch."""
    spans: list[Span] = []
    cursor = _ColumnCursor(columns)
    while cursor.index < cursor.count:
        spans.append(_fill(accumulator, queue, cursor, timestamp, now))
    return spans


def extend_sticky(
    accumulator: Accumulator, topic: TopicQueues, columns: Columns, timestamp: int, now: float
) -> list[Span]:
    """Like `extend`, for keyless records: after each turn, the partitioner chooses the next partition."""
    long_turn = topic.start_bulk(columns.size, now)
    spans: list[Span] = []
    cursor = _ColumnCursor(columns)
    while cursor.index < cursor.count:
        queue = topic.keyless_queue(topic.batch_limit - cursor.next_size())
        turn = long_turn or topic.run_end - (0 if queue.open is None else queue.open.size)
        spans.append(_fill(accumulator, queue, cursor, timestamp, now, turn if topic.count > 1 else None))
    return spans


def _fill(
    accumulator: Accumulator,
    queue: PartitionQueue,
    cursor: _ColumnCursor,
    timestamp: int,
    now: float,
    wanted: int | None = None,
) -> Span:
    """Append records to one batch until it is full, or until they have about `wanted` bytes."""
    limit = queue.topic.batch_limit
    batch = queue.open
    if batch is None or batch.size + cursor.next_size() > limit:
        batch = accumulator.open_batch(queue, now)
    room = limit - batch.size
    keys, values, size = cursor.take(room) if wanted is None else cursor.take_about(wanted, room)
    start, count = len(batch.values), len(values)
    batch.set_caller(current_caller())
    batch.extend(keys, values, timestamp, size)
    accumulator.buffered += size
    accumulator.appended += count
    return Span(batch, start, count)


def buffer_space_needed(columns: Columns, topic: TopicQueues) -> int:
    """Return an upper bound of the buffer space that these records need.

    It includes a batch header for each partition they may go to and for each batch they may fill. Any two consecutive
    batches together hold more than `batch_limit`, which bounds the number of full batches.
    """
    full_batches = 2 * columns.size // max(topic.batch_limit - EMPTY_SIZE, 1)
    return columns.size + EMPTY_SIZE * (full_batches + min(len(columns.values), topic.count))


def all_fit(columns: Columns, limit: int) -> bool:
    """Return whether each record, taken alone, fits into a batch of `limit` bytes."""
    return columns.size + EMPTY_SIZE <= limit or max(sizes_of(columns)) + EMPTY_SIZE <= limit
