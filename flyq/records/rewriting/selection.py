"""Locates the records of batches once, so that any of them can then be copied out cheaply (Q11)."""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from typing import NamedTuple

from flyq.host.filesystem import Buffer
from flyq.model.errors import CorruptBatch, RecordTooLarge, UnsupportedCodec
from flyq.model.limits import SMALL_BODY_BYTES
from flyq.records.decoding import budget
from flyq.records.decoding.bounded import build_batch, open_body
from flyq.records.decoding.slices import offsets_and_timestamps, slice_body
from flyq.records.formats import compression
from flyq.records.formats.layout import Layout
from flyq.records.header import HEADER_SIZE, BatchHeader, iter_headers, seal
from flyq.records.reader import check_decodable, undecodable_error

_BATCH_OVERHEAD, _RECORD_OVERHEAD = 1_000, 20
_MAX_PART_RECORDS = 65_536


class LocatedBatch(NamedTuple):
    """The records at `offsets`, which are all that the log has from the first of them up to `end`.

    Attributes:
        whole: A batch with exactly these records, if there is one.
        layout: The records' positions in the uncompressed body. It is None for fewer than two records.
        memory: An estimate of the bytes in use, apart from the stored batch.
    """

    header: BatchHeader
    offsets: Sequence[int]
    end: int
    whole: Buffer | None
    layout: Layout | None = None
    memory: int = _BATCH_OVERHEAD

    def consecutive(self, offset: int) -> tuple[int, int]:
        """Return the first range of records without gaps from `offset` on, as (first, end). It may be empty."""
        offsets = self.offsets
        start = bisect_left(offsets, offset)
        if start == len(offsets):
            return self.end, self.end
        if isinstance(offsets, range):
            return offsets[start], offsets.stop
        stop = bisect_right(range(len(offsets)), offsets[start] - start, start, key=lambda n: offsets[n] - n)
        return offsets[start], offsets[stop - 1] + 1

    def fitting(self, first: int, end: int, max_bytes: int) -> tuple[range, int]:
        """Return the numbers and size of the records from offset `first` that fit, but of at least one."""
        if self.layout is None:
            return range(1), len(self.whole or b"")
        start, position = bisect_left(self.offsets, first), self.layout.position
        stop = start + end - first
        if position(stop) - position(start) > max_bytes:
            stop = start + max(1, bisect_right(range(start + 1, stop), position(start) + max_bytes, key=position))
        return range(start, stop), HEADER_SIZE + position(stop) - position(start)

    def select(self, runs: Sequence[range]) -> Buffer:
        """Return a batch with the records of these increasing numbers."""
        count = sum(map(len, runs))
        if self.whole is not None and count == len(self.offsets):
            return self.whole
        assert self.layout is not None
        batch = bytearray().join([bytes(HEADER_SIZE), *self.layout.select(runs)])
        seal(batch, _shortened(self.header, count, self.offsets[runs[-1][-1]]), compression.NONE)
        return batch


def locate_records(data: Buffer, offset: int) -> list[LocatedBatch]:
    """Locate the records of verified batches from `offset` on, up to about `SMALL_BODY_BYTES`.

    May wait for the memory budget. The result ends before an undecodable batch; if that is the first, this raises.
    """
    located: list[LocatedBatch] = []
    view, memory = memoryview(data), 0
    for position, header in iter_headers(view):
        if header.next_offset <= offset:
            continue
        try:
            batch = _locate(view[position : position + header.size], header, offset)
        except (CorruptBatch, UnsupportedCodec, RecordTooLarge) as error:
            budget.release_frames(error)
            if located:
                break
            raise undecodable_error(header, error) from None
        located.append(batch)
        memory += batch.memory
        if memory >= SMALL_BODY_BYTES or batch.end < header.next_offset:
            break
    return located


def _locate(batch: memoryview, header: BatchHeader, offset: int) -> LocatedBatch:
    count = header.record_count
    offsets: Sequence[int] = range(header.base_offset, header.base_offset + count)
    if not count or (count == 1 and not header.last_offset_delta):
        return LocatedBatch(header, offsets, header.next_offset, batch)
    check_decodable(header)
    with open_body(batch, header) as body:
        if count != header.last_offset_delta + 1:
            with slice_body(header, body) as slices:
                offsets = array("q", (record_offset for record_offset, _ in offsets_and_timestamps(slices)))
        if len(body) > SMALL_BODY_BYTES:
            with budget.hold(budget.MEDIUM):
                layout = _layout(header, body, count)
                return _copy_part(LocatedBatch(header, offsets, header.next_offset, None, layout), offset)
        memory = _BATCH_OVERHEAD + _RECORD_OVERHEAD * count + (len(body) if header.codec else 0)
        layout = _layout(header, bytes(body) if header.codec else body, count)
        return LocatedBatch(header, offsets, header.next_offset, batch, layout, memory)


def _copy_part(large: LocatedBatch, offset: int) -> LocatedBatch:
    """Copy the records from `offset` on out of a body that is too large to keep."""
    header, layout = large.header, large.layout
    assert layout is not None
    remaining = min(len(large.offsets) - bisect_left(large.offsets, offset), _MAX_PART_RECORDS)
    if not remaining:
        return LocatedBatch(header, (), large.end, None)
    run, size = large.fitting(offset, offset + remaining, SMALL_BODY_BYTES)
    offsets = large.offsets[run.start : run.stop]
    if len(run) > 1:
        part = _layout(header, b"".join(layout.select([run])), len(run))
        return LocatedBatch(header, offsets, offsets[-1] + 1, None, part, size + _RECORD_OVERHEAD * len(run))
    for codec in (header.codec, compression.codec_number("zstd")):
        if (single := build_batch(_shortened(header, 1, offsets[0]), layout.select([run]), codec)) is not None:
            return LocatedBatch(header, offsets, offsets[0] + 1, single, None, _BATCH_OVERHEAD + len(single))
    raise RecordTooLarge(f"the record at offset {offsets[0]} does not fit into a batch of its own")


def _layout(header: BatchHeader, body: Buffer, count: int) -> Layout:
    return Layout(header if count == header.record_count else header._replace(record_count=count), body)


def _shortened(header: BatchHeader, count: int, last_offset: int) -> BatchHeader:
    return header._replace(record_count=count, last_offset_delta=last_offset - header.base_offset)
