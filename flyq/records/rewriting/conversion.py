"""Converts batches between the FlyQ and Kafka formats, keeping offsets, timestamps, epoch, producer and codec."""

from __future__ import annotations

from array import array
from bisect import bisect_right
from contextlib import ExitStack
from typing import NamedTuple

from flyq.host.filesystem import Buffer
from flyq.model.errors import CorruptBatch, UnsupportedCodec
from flyq.model.limits import (
    KIB,
    MAX_BATCH_BYTES,
    MAX_DECOMPRESSED_BYTES,
    MAX_HEADERS_PER_RECORD,
    MEDIUM_BODY_BYTES,
    MIB,
    SMALL_BODY_BYTES,
)
from flyq.records.batch_scan import FLYQ_FORMAT, KAFKA_FORMAT, MISLABELED, formats_in
from flyq.records.decoding import budget
from flyq.records.decoding.bounded import build_batch, open_body
from flyq.records.decoding.slices import SLICE_RECORDS, Slices, open_slices
from flyq.records.formats.body import Columns, encode_body
from flyq.records.formats.compression import NONE
from flyq.records.formats.layout import RawRecord, kafka_pieces, native_pieces
from flyq.records.header import (
    HEADER_SIZE,
    HOLE,
    MAGIC,
    MAGIC_KAFKA,
    BatchHeader,
    parse_header,
    seal,
)
from flyq.records.rewriting.rewrite import emptied_batch, with_body
from flyq.records.rewriting.transcode import transcode, transcode_run

RUN_BYTES = 8 * MIB
"""The output size at which `convert` may stop early.

A batch can grow a lot when it is split, because its parts compress worse than the whole.
"""
SMALL_BATCH_BYTES = 2 * KIB
"""Up to this size, converting an uncompressed batch in a run costs less than finding it in a cache."""


class Part(NamedTuple):
    """Converted batches and their approximate uncompressed size, or the `error` for offsets that did not convert."""

    base_offset: int
    next_offset: int
    data: Buffer
    error: str = ""
    plain_size: int = 0
    exceeds_format: bool = False
    """The error is about a valid record that the other format cannot hold."""


def needs_conversion(data: Buffer, formats: tuple[int, ...]) -> bool:
    """Return whether any of the whole batches in `data` has a known format that is not in `formats`.

    For a reader of Kafka's format alone, a mislabeled batch counts too, so that the conversion reports it.
    So does a batch that `without_block_checksums` would change.
    """
    if MAGIC in formats and MAGIC_KAFKA in formats:
        return False
    readable = FLYQ_FORMAT if MAGIC in formats else KAFKA_FORMAT if MAGIC_KAFKA in formats else 0
    return bool(formats_in(data) & ~readable)


def is_mislabeled(batch: memoryview, header: BatchHeader) -> bool:
    """Return whether a batch wrongly claims Kafka's format. The CRC does not cover the magic byte.

    Some Kafka clients would skip such a batch, or stop at it without an error.
    """
    return header.magic == MAGIC_KAFKA and bool(formats_in(batch[: header.size]) & MISLABELED)


def convert_run(data: memoryview, magic: int, max_bytes: int) -> tuple[int, Part] | None:
    """Give leading CRC-verified batches the format `magic`, with the same result as `convert` for each of them.

    Returns their stored size and one part of at most `max_bytes`. The run ends at a batch that is compressed, malformed
    or larger than `SMALL_BATCH_BYTES`. Returns None if the run is empty.
    """
    if (run := transcode_run(data, magic, SMALL_BATCH_BYTES, max_bytes)) is None:
        return None
    size, next_offset, converted, plain_size = run
    return size, Part(parse_header(data).base_offset, next_offset, converted, "", plain_size)


def convert(
    batch: Buffer,
    header: BatchHeader,
    magic: int,
    limit: int = MAX_BATCH_BYTES,
    start: int | None = None,
    *,
    descending: bool = False,
) -> list[Part]:
    """Convert a CRC-verified batch to the other format, `magic`, splitting it into batches of at most `limit` bytes.

    Without `start`, the result covers the whole batch. With it, a large batch may be converted only in part: from the
    offset `start` forward, or backward if `descending`, until the output reaches about `RUN_BYTES`. The parts are
    always consecutive and in offset order.

    To bound memory use, the call may block while another thread holds a large batch body; see `budget.hold`.
    """
    # The output's header has the new magic, no CRC yet and no `HOLE` flag (a placeholder left by compaction).
    target = BatchHeader(*header[:3], magic, 0, header.attributes & ~HOLE, *header[6:])
    first, next_offset, codec = header.base_offset, header.next_offset, header.codec
    if not header.record_count:
        return [Part(first, next_offset, emptied_batch(target))]
    try:
        if (part := _convert_whole(batch, header, target)) and len(part.data) <= limit:
            return [part]
        with open_slices(batch, header) as slices:
            if slices.layout is None:  # the batch was small enough to decode whole
                return _encode_parts(target, slices[0].columns, codec, limit)
            return _convert_slices(slices, target, codec, limit, start, descending)
    except (CorruptBatch, UnsupportedCodec) as error:
        return [Part(first, next_offset, b"", error.message)]


def _convert_whole(batch: Buffer, header: BatchHeader, target: BatchHeader) -> Part | None:
    """Convert a batch in one step.

    Return None if that fails, or if the batch is compressed and too large to hold in memory in both formats.
    """
    if header.codec == NONE and header.size <= SMALL_BODY_BYTES and header.record_count <= SLICE_RECORDS:
        # This needs no memory budget, and the contexts below would double the cost of a small batch.
        return _transcode_part(memoryview(batch)[HEADER_SIZE : header.size], target, NONE)
    with ExitStack() as stack:
        body = stack.enter_context(open_body(batch, header))
        if header.codec != NONE and len(body) > MEDIUM_BODY_BYTES:
            return None
        if len(body) > SMALL_BODY_BYTES or header.record_count > SLICE_RECORDS:
            stack.enter_context(budget.hold(budget.MEDIUM))
        return _transcode_part(body, target, header.codec)


def _convert_slices(
    slices: Slices, target: BatchHeader, codec: int, limit: int, start: int | None, descending: bool
) -> list[Part]:
    bounds = [*slices.starts, target.last_offset_delta + 1]
    first_slice = 0 if start is None else bisect_right(slices.starts, start - target.base_offset) - 1
    parts: list[Part] = []
    size = 0
    for number in range(first_slice, -1, -1) if descending and start is not None else range(first_slice, len(slices)):
        header, columns, raw = slices[number]
        first = bounds[number]
        slice_header = _header_for_range(target, first, bounds[number + 1] - 1, header.record_count)
        if raw is None:
            columns.offsets = array("i", [offset - first for offset in columns.offsets or range(header.record_count)])
            converted = _encode_parts(slice_header, columns, codec, limit)
        else:
            converted = [_encode_large_record(slice_header, raw._replace(offset=raw.offset - first), codec, limit)]
        parts += converted
        size += sum(len(part.data) for part in converted)
        if size >= RUN_BYTES and start is not None:
            break
    return sorted(parts, key=lambda part: part.base_offset)


def _encode_large_record(target: BatchHeader, record: RawRecord, codec: int, limit: int) -> Part:
    span = target.base_offset, target.next_offset
    if target.magic == MAGIC and record.header_count > MAX_HEADERS_PER_RECORD:
        return Part(
            *span,
            b"",
            f"a record has {record.header_count} headers; the limit is {MAX_HEADERS_PER_RECORD}",
            exceeds_format=True,
        )
    pieces = native_pieces if target.magic == MAGIC else kafka_pieces
    size = sum(map(len, pieces(record)))
    if (batch := build_batch(target, pieces(record), codec, limit, fast=True)) is not None:
        return Part(*span, batch, "", size)
    return Part(*span, b"", f"a record of {size} bytes does not fit into a batch of {limit} bytes", exceeds_format=True)


def _transcode_part(body: Buffer, target: BatchHeader, codec: int) -> Part | None:
    magic = MAGIC_KAFKA if target.magic == MAGIC else MAGIC
    batch = transcode(body, magic, target.record_count, target.last_offset_delta, HEADER_SIZE)
    if batch is None or len(batch) > MAX_DECOMPRESSED_BYTES:
        return None
    if codec != NONE:
        batch = with_body(target, memoryview(batch)[HEADER_SIZE:], codec, fast=True)
    else:
        seal(batch, target, NONE)
    return Part(target.base_offset, target.next_offset, batch, "", len(body))


def encode_kafka_body(columns: Columns, last_offset_delta: int) -> bytearray:
    """Encode columns that are valid in FlyQ's format as an uncompressed body of Kafka's."""
    native = encode_body(columns.timestamps, columns.keys, columns.values, columns.headers, columns.offsets)
    if (body := transcode(native, MAGIC, len(columns.values), last_offset_delta)) is None:
        raise CorruptBatch("the records do not match their batch header")
    return body


def _encode_parts(target: BatchHeader, columns: Columns, codec: int, limit: int) -> list[Part]:
    """Halve the batch until each part fits or is a single record, so that an error covers only that record."""
    part = _encode_part(target, columns, codec, limit)
    if not part.error or target.record_count == 1:
        return [part]
    middle = target.record_count // 2
    return [
        *_encode_parts(*_slice(target, columns, 0, middle), codec, limit),
        *_encode_parts(*_slice(target, columns, middle, target.record_count), codec, limit),
    ]


def _encode_part(target: BatchHeader, columns: Columns, codec: int, limit: int) -> Part:
    span = target.base_offset, target.next_offset
    body: Buffer
    if target.magic != MAGIC:
        body = encode_kafka_body(columns, target.last_offset_delta)
    elif (max_headers := max(map(len, filter(None, columns.headers or ())), default=0)) > MAX_HEADERS_PER_RECORD:
        return Part(
            *span,
            b"",
            f"a record has {max_headers} headers; the limit is {MAX_HEADERS_PER_RECORD}",
            exceeds_format=True,
        )
    else:
        body = encode_body(columns.timestamps, columns.keys, columns.values, columns.headers, columns.offsets)
    if len(body) <= MAX_DECOMPRESSED_BYTES and len(batch := with_body(target, body, codec, fast=True)) <= limit:
        return Part(*span, batch, "", len(body))
    return Part(
        *span, b"", f"a record of {len(body)} bytes does not fit into a batch of {limit} bytes", exceeds_format=True
    )


def _slice(header: BatchHeader, columns: Columns, start: int, end: int) -> tuple[BatchHeader, Columns]:
    offsets = columns.offsets or range(header.record_count)
    first = offsets[start] if start else 0
    last = offsets[end] - 1 if end < header.record_count else header.last_offset_delta
    return _header_for_range(header, first, last, end - start), Columns(
        columns.timestamps and columns.timestamps[start:end],
        columns.keys and columns.keys[start:end],
        columns.values[start:end],
        columns.headers and columns.headers[start:end],
        columns.offsets and array("i", [offset - first for offset in offsets[start:end]]),
    )


def _header_for_range(header: BatchHeader, first: int, last: int, count: int) -> BatchHeader:
    return header._replace(
        base_offset=header.base_offset + first,
        last_offset_delta=last - first,
        base_sequence=header.base_sequence if header.base_sequence < 0 else (header.base_sequence + first) % 2**31,
        record_count=count,
    )
