"""Reads some of a batch's records, in either direction, without creating the others."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from operator import attrgetter
from typing import cast

from flyq.host.filesystem import Buffer
from flyq.model.errors import CorruptBatch
from flyq.records.decoding.sequence import RecordSequence
from flyq.records.decoding.slices import Slices, body_in_place, open_slices
from flyq.records.header import BatchHeader
from flyq.records.message import Headers, StoredRecord
from flyq.records.reader import record_offsets


@contextmanager
def open_range(
    batch: Buffer, header: BatchHeader, offsets: range, *, backwards: bool = False, containing: Sequence[bytes] = ()
) -> Iterator[tuple[Iterable[StoredRecord], int]]:
    """Like `open_slices`, but provide the records within `offsets`, and the batch's uncompressed size.

    The batch may be empty. Each record is created when the iteration reaches it. If the uncompressed batch lacks one
    of the strings in `containing`, its records may be omitted.
    """
    if not header.record_count:
        yield (), 0
        return
    if (body := body_in_place(batch, header)) is not None:
        if containing and not all(map(bytes(body).__contains__, containing)):
            yield (), len(body)
            return
        if (records := _sequence(batch, body, offsets.start)) is not None:
            count = len(records)
            if offsets.stop < header.next_offset:
                count = bisect_left(records, offsets.stop, key=attrgetter("offset"))
            yield map(records.__getitem__, _ordered(range(count), backwards)), len(body)
            return
    with open_slices(batch, header) as slices:
        yield _from_slices(slices, offsets, backwards), slices.size


def _sequence(batch: Buffer, body: Buffer, start: int) -> Sequence[StoredRecord] | None:
    """Return the records from offset `start` on, or None if the batch is malformed."""
    records = RecordSequence(_stored_record, "", 0)
    try:
        records.load_one(batch, body, start)
    except CorruptBatch:
        return None
    return cast("Sequence[StoredRecord]", records)


def _stored_record(
    _topic: str,
    _partition: int,
    offset: int,
    timestamp: int,
    key: bytes | None,
    value: bytes | None,
    headers: Headers,
    _leader_epoch: int,
) -> StoredRecord:
    return StoredRecord(offset, timestamp, key, value, headers)


def _from_slices(slices: Slices, wanted: range, backwards: bool) -> Iterator[StoredRecord]:
    for number in _ordered(range(len(slices)), backwards):
        header, columns, _ = slices[number]
        offsets = record_offsets(header, columns)
        for index in _ordered(range(bisect_left(offsets, wanted.start), bisect_left(offsets, wanted.stop)), backwards):
            yield StoredRecord(
                offsets[index],
                header.base_timestamp + (0 if columns.timestamps is None else columns.timestamps[index]),
                None if columns.keys is None else columns.keys[index],
                columns.values[index],
                () if columns.headers is None else columns.headers[index] or (),
            )


def _ordered(indexes: range, backwards: bool) -> range:
    return indexes[::-1] if backwards else indexes
