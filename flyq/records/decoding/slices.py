"""Decodes a batch within the broker's memory budget.

Decoded records can take a hundred times the memory of their encoding, so a large batch is decoded in slices: runs of
consecutive records. A record that is larger than `SLICE_BYTES` is not copied whole: a long key or value becomes a
`Prefix`, and its headers become `LazyHeaders`.
"""

from __future__ import annotations

from array import array
from bisect import bisect_right
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager, nullcontext
from functools import partial
from itertools import groupby
from typing import NamedTuple, cast

from flyq.host.filesystem import Buffer
from flyq.model.errors import CorruptBatch, UnsupportedCodec
from flyq.model.limits import KIB, MIB, SMALL_BODY_BYTES
from flyq.records.decoding import budget
from flyq.records.decoding.bounded import open_body, small_body
from flyq.records.formats.body import Columns
from flyq.records.formats.layout import Layout, RawRecord
from flyq.records.formats.objects import decode_if_few_headers
from flyq.records.header import CODEC_MASK, HEADER_SIZE, BatchHeader, check_batch, iter_headers
from flyq.records.message import Headers, StoredRecord
from flyq.records.reader import (
    check_decodable,
    decode_plain,
    record_offsets,
    record_timestamps,
    stored_records,
    undecodable_error,
)

SLICE_BYTES = 256 * KIB
SLICE_RECORDS = 32_768
PREFIX_BYTES = MIB + 4
"""How much of a long key or value is copied. Secondary indexes, lookups and pages of records never need more."""
_MAX_UNBUDGETED_BYTES = 32 * KIB
_MAX_UNSLICED_HEADERS = 65_536


class Prefix(bytes):
    """The first `PREFIX_BYTES` of a longer key or value. It compares as those bytes; see `full_bytes`."""

    view: memoryview


def full_bytes(field: bytes) -> bytes | memoryview:
    """Return the complete key or value, even if `field` is a `Prefix`. Use the result only inside `open_slices`."""
    return field.view if isinstance(field, Prefix) else field


class LazyHeaders:
    """The headers of a large record, decoded on each iteration. Names are truncated to `PREFIX_BYTES`."""

    def __init__(self, record: RawRecord) -> None:
        self.raw = record.headers
        self._count = record.header_count

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[tuple[str, bytes | None]]:
        return ((str(name[:PREFIX_BYTES], "utf-8", "replace"), _field(value)) for name, value in self.raw())


class Slice(NamedTuple):
    """Consecutive records of a batch.

    `header` is the batch header, with `record_count` changed to the number of records in the slice. `raw` is the
    undecoded record if the slice is a single record larger than `SLICE_BYTES`.
    """

    header: BatchHeader
    columns: Columns
    raw: RawRecord | None = None


class Slices:
    """The slices of a batch's body (its uncompressed records). `layout` is None if the body was decoded whole."""

    def __init__(self, header: BatchHeader, body: Buffer) -> None:
        """Validate the whole body, so that no caller acts on part of a malformed batch. Raises `CorruptBatch`."""
        self.size = len(body)
        self.layout: Layout | None = None
        self.starts = [0]
        """The offset delta at which each slice begins."""
        self._header = header
        self._unsliced_columns = _decode_whole(header, body)
        self._runs: list[range] = []
        if self._unsliced_columns is not None:
            return
        self.layout = Layout(header, body)
        count, start = header.record_count, 0
        while start < count:
            ends = range(start + 1, min(start + SLICE_RECORDS, count) + 1)
            fitting = bisect_right(ends, self.layout.position(start) + SLICE_BYTES, key=self.layout.position)
            self._runs.append(range(start, start := start + max(fitting, 1)))
        self.starts += [self.layout.record(run.start).offset for run in self._runs[1:]]

    def __len__(self) -> int:
        return len(self.starts)

    def __iter__(self) -> Iterator[Slice]:
        return map(self.__getitem__, range(len(self)))

    def __getitem__(self, number: int) -> Slice:
        if self.layout is None:
            return Slice(self._header, cast(Columns, self._unsliced_columns))
        run = self._runs[number]
        header = self._header._replace(record_count=len(run))
        if self.layout.position(run.stop) - self.layout.position(run.start) <= SLICE_BYTES:
            return Slice(header, decode_plain(b"".join(self.layout.select([run])), header))
        raw = self.layout.record(run.start)
        columns = Columns(
            array("q", [raw.timestamp]),
            None if raw.key is None else [_field(raw.key)],
            [_field(raw.value)],
            [cast(Headers, LazyHeaders(raw))] if raw.header_count else None,
            array("i", [raw.offset]),
        )
        return Slice(header, columns, raw)

    def records(self) -> Iterator[StoredRecord]:
        """Iterate over all records."""
        for header, columns, _ in self:
            yield from stored_records(header, columns)

    def records_at(self, offsets: Iterable[int]) -> Iterator[StoredRecord]:
        """Iterate over the records with the given offsets, which are sorted in either direction."""
        base = self._header.base_offset
        for number, group in groupby(offsets, lambda offset: bisect_right(self.starts, offset - base) - 1):
            header, columns, _ = self[number]
            records = {record.offset: record for record in stored_records(header, columns)}
            yield from (records[offset] for offset in group if offset in records)

    def close(self) -> None:
        """Release the decoded records."""
        self._unsliced_columns = self.layout = None


@contextmanager
def open_slices(batch: Buffer, header: BatchHeader) -> Iterator[Slices]:
    """Decode a non-empty, CRC-verified batch, waiting for the memory budget if necessary; see `budget.hold`.

    Anything that the caller keeps after the `with` block is not covered by the budget. Raises the same errors as
    `reader.decode_columns`, and only on entering the block.
    """
    with ExitStack() as stack:
        try:
            check_decodable(header)
            body = stack.enter_context(open_body(batch, header))
            slices = stack.enter_context(slice_body(header, body))
        except (CorruptBatch, UnsupportedCodec) as error:
            budget.release_frames(error)
            raise undecodable_error(header, error) from None
        yield slices


@contextmanager
def slice_body(header: BatchHeader, body: Buffer) -> Iterator[Slices]:
    """Like `open_slices`, for a body from `open_body`."""
    budget_lock = budget.hold(budget.MEDIUM) if len(body) > _MAX_UNBUDGETED_BYTES else nullcontext()
    with budget_lock, closing(Slices(header, body)) as slices:
        yield slices


def body_in_place(batch: Buffer, header: BatchHeader) -> Buffer | None:
    """Return the uncompressed body of exactly one CRC-verified batch, for a `Walker` to read in place.

    Returns None if the caller must use `open_slices`: the batch needs the memory budget, or it cannot be decompressed.
    """
    if header.record_count > SLICE_RECORDS:
        return None
    try:
        body = small_body(batch, header) if header.attributes & CODEC_MASK else batch[HEADER_SIZE:]
    except (CorruptBatch, UnsupportedCodec):
        return None
    return body if body is not None and len(body) <= SMALL_BODY_BYTES else None


def first_timestamp(data: Buffer, offset: int) -> tuple[int | None, int]:
    """Find the first record at or after `offset` in the batches in `data`. May wait for the memory budget.

    Returns (the record's timestamp, its offset + 1). If there is no such record, returns (None, the offset at which
    to continue after these batches). Raises `CorruptBatch`.
    """
    position = 0
    while position < len(data):
        header = check_batch(data, position, len(data) - position)
        if header.next_offset > offset and header.record_count:
            with open_slices(memoryview(data)[position : position + header.size], header) as slices:
                for record_offset, timestamp in offsets_and_timestamps(slices):
                    if record_offset >= offset:
                        return timestamp if timestamp >= 0 else header.max_timestamp, record_offset + 1
        offset = max(offset, header.next_offset)
        position += header.size
    return None, offset


async def find_first_timestamp(data: Buffer, offset: int) -> tuple[int | None, int]:
    """Call `first_timestamp` from the event loop, in a thread unless the data is small."""
    work = partial(first_timestamp, data, offset)
    if len(data) <= _MAX_UNBUDGETED_BYTES and not any(header.codec for _, header in iter_headers(data)):
        return work()
    return await budget.run(None, work)


def offsets_and_timestamps(slices: Slices) -> Iterator[tuple[int, int]]:
    """Iterate over the absolute offset and timestamp of each record."""
    for header, columns, _ in slices:
        yield from zip(record_offsets(header, columns), record_timestamps(header, columns), strict=True)


def _decode_whole(header: BatchHeader, body: Buffer) -> Columns | None:
    """Decode the body at once if that cannot use more memory than a slice can; otherwise return None."""
    if len(body) > SMALL_BODY_BYTES or header.record_count > SLICE_RECORDS:
        return None
    if len(body) <= SLICE_BYTES:
        return decode_plain(body, header)
    count, last_offset_delta = header.record_count, header.last_offset_delta
    return decode_if_few_headers(body, header.magic, count, last_offset_delta, _MAX_UNSLICED_HEADERS)


def _field(view: memoryview | None) -> bytes | None:
    if view is None or len(view) <= PREFIX_BYTES:
        return None if view is None else bytes(view)
    prefix = Prefix(view[:PREFIX_BYTES])
    prefix.view = view
    return prefix
