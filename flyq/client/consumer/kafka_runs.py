"""Turns batches in Kafka's format into uncompressed ones in FlyQ's, which the consumer decodes fastest."""

from __future__ import annotations

from flyq.host.filesystem import Buffer
from flyq.model.errors import CorruptBatch, UnsupportedCodec
from flyq.model.limits import KIB
from flyq.records.batch_scan import scan_run
from flyq.records.formats.compression import NONE
from flyq.records.formats.kafka_compression import decompress_up_to
from flyq.records.header import HEADER_SIZE, MAGIC, MAGIC_KAFKA, BatchHeader, computed_crc, parse_header
from flyq.records.rewriting.conversion import convert_run, transcode_part

_SMALL_RUN_BYTES = 32 * KIB
"""Uncompressed batches are converted together, up to this size."""
_MIN_BYTES_PER_STEP = KIB
"""Each step counts as at least this size, because it has a fixed cost."""
_USUAL_RATIO = 4

_Step = tuple[Buffer, int, int]
"""Converted batches, their stored size, and the number of their records."""


def transcode_run(data: memoryview, max_records: int, max_bytes: int, max_first_bytes: int, check_crc: bool) -> bytes:
    """Return one converted batch for each leading batch of `data`, until about `max_records` or `max_bytes`.

    The first batch may decompress to `max_first_bytes`. The result ends before a batch that is too large or invalid,
    so it may be empty.
    """
    pieces: list[Buffer] = []
    while data and max_records > 0 and max_bytes > 0:
        header, limit = parse_header(data), max_bytes if pieces else max_first_bytes
        step = _small_batches(data, header, max_records, check_crc) or _one_batch(data, header, limit, check_crc)
        if step is None:
            break
        piece, size, record_count = step
        pieces.append(piece)
        data = data[size:]
        max_records -= record_count
        max_bytes -= max(len(piece), _MIN_BYTES_PER_STEP)
    return b"".join(pieces)


def is_probably_larger(header: BatchHeader, limit: int) -> bool:
    """Guess whether a batch decompresses to more than `limit` bytes. Kafka's format declares no size."""
    return header.codec != NONE and header.size * _USUAL_RATIO > limit


def _small_batches(data: memoryview, first: BatchHeader, max_batches: int, check_crc: bool) -> _Step | None:
    if first.codec != NONE:
        return None
    valid = scan_run(data[:_SMALL_RUN_BYTES], check_crc=check_crc, max_batches=max_batches)
    if not valid.size or not (run := convert_run(data[: valid.size], MAGIC, _SMALL_RUN_BYTES)):
        return None
    size, part = run
    return part.data, size, scan_run(part.data).records


def _one_batch(data: memoryview, header: BatchHeader, limit: int, check_crc: bool) -> _Step | None:
    if header.magic != MAGIC_KAFKA or is_probably_larger(header, limit):
        return None
    if check_crc and computed_crc(data, 0, header.size) != header.crc:
        return None
    stored = data[HEADER_SIZE : header.size]
    try:
        body = stored if header.codec == NONE else decompress_up_to(header.codec, stored, limit)
    except (CorruptBatch, UnsupportedCodec):
        return None
    if body is None or (part := transcode_part(body, header._replace(magic=MAGIC), NONE)) is None:
        return None
    return part.data, header.size, header.record_count
