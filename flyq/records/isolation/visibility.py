"""Removes transaction markers and aborted batches from the data that is sent to a reader (T10). No I/O.

Other batches are passed on unchanged, including their transactional flag. FlyQ clients ignore the flag. Kafka clients
drop a flagged batch only if it is inside a transaction that the response lists as aborted; see `aborted_transactions`.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator
from functools import lru_cache
from typing import NamedTuple, TypeAlias

from fastcrc.crc32 import iscsi as crc32c

from flyq.host.filesystem import Buffer
from flyq.records.batch_scan import run_size, run_within, scan_run
from flyq.records.header import (
    CONTROL,
    CRC_FROM,
    HEADER_SIZE,
    HOLE,
    MAGIC,
    MAGIC_KAFKA,
    NO_PRODUCER,
    PREFIX_SIZE,
    TRANSACTIONAL,
    BatchHeader,
    parse_header,
)
from flyq.records.markers import commits

IsAborted: TypeAlias = Callable[[BatchHeader], bool] | None
"""Tells whether a batch is aborted, as `Log.is_aborted` does. None for a reader of uncommitted records."""

MAX_SPAN = 2**31
"""The most offsets that one batch can cover, because its last offset delta is a signed 32-bit integer."""
_ABORTED_ENTRY = struct.Struct(">qq")
"""An aborted transaction in a Kafka fetch response: its producer id and first offset."""
ABORTED_ENTRY_BYTES = _ABORTED_ENTRY.size + 1
"""The size of an entry with its tagged fields. Entries count towards a fetch's size limits, because librdkafka can be
set to refuse a response that exceeds `fetch.max.bytes` by 512 bytes."""
_CONTROL_RECORDS = [struct.pack(">4sB2xhB6xx", b"\x20\0\0\0", 8, commit, 12) for commit in (False, True)]
"""Kafka's control records, for an abort and a commit. The key holds the type. Lengths are zigzag varints: 16 bytes of
record, 4 of key and 6 of value. Versions, coordinator epoch and header count are 0."""
_MIN_RUN_BATCHES = 4
"""Scanning a shorter run costs more than visiting its batches."""
_pack_through_crc = struct.Struct(">qiibI").pack
_pack_after_crc = struct.Struct(">hiqqqhii").pack
_unpack_length_and_attributes = struct.Struct(">8xI9xh").unpack_from
_unpack_offset_and_producer = struct.Struct(">q35xq").unpack_from


class Visible(NamedTuple):
    """Whole batches, and the offset after the last one."""

    data: Buffer
    next_offset: int


def with_holes(data: Buffer, is_aborted: IsAborted, magic: int = MAGIC) -> Buffer:
    """Replace the markers and aborted batches in `data` with holes of the format `magic`, for a FlyQ client.

    A hole is a batch that covers offsets but has no records. The result covers the same offsets as `data`, with the
    same leader epochs (C3), and is never larger.
    """
    view = memoryview(data)
    pieces: list[Buffer] = []
    copied = 0
    first: BatchHeader | None = None  # the first batch that the latest hole replaces
    for position, header in _hidden_batches(view, is_aborted):
        if (
            first is not None
            and position == copied
            and header.leader_epoch == first.leader_epoch
            and header.next_offset - first.base_offset <= MAX_SPAN
        ):
            pieces.pop()
        else:
            first = header
            pieces.append(view[copied:position])
        pieces.append(_hole(first.base_offset, header, magic))
        copied = position + header.size
    return b"".join([*pieces, view[copied:]]) if pieces else data


def with_control_batches(data: Buffer, is_aborted: IsAborted, max_bytes: int) -> Visible:
    """Drop the aborted batches from `data` and turn its markers into control batches, for a Kafka client.

    `data` must hold at least one batch. Control batches are larger than markers, so the result may have to end early
    to fit into `max_bytes`, together with its `aborted_transactions`. It always has at least one batch.
    """
    pieces: list[Buffer] = []
    room, entry_bytes = max_bytes, ABORTED_ENTRY_BYTES if is_aborted else 0
    for piece, aborts in _for_kafka(memoryview(data), is_aborted):
        room -= entry_bytes * aborts
        if len(piece) > room:
            size = run_within(piece, room).size
            if size <= room or not pieces:
                pieces.append(piece[:size])
            break
        pieces.append(piece)
        room -= len(piece)
    return Visible(pieces[0] if len(pieces) == 1 else b"".join(pieces), scan_run(pieces[-1]).next_offset)


def _for_kafka(view: memoryview, is_aborted: IsAborted) -> Iterator[tuple[Buffer, bool]]:
    """Yield each run of batches to send, and whether it is an abort control batch."""
    copied = 0
    for position, header in _hidden_batches(view, is_aborted):
        if position > copied:
            yield view[copied:position], False
        copied = position + header.size
        if header.attributes & CONTROL:
            commit = commits(header)
            yield control_batch(header, commit=commit), not commit
        elif copied == len(view):
            # Without a record at the end, the client would fetch the dropped batches again.
            yield control_batch(header), True
    if copied < len(view):
        yield view[copied:], False


def _hidden_batches(view: memoryview, is_aborted: IsAborted) -> Iterator[tuple[int, BatchHeader]]:
    """Yield the position and header of each marker and aborted batch."""
    for position in _positions_with(view, CONTROL | TRANSACTIONAL if is_aborted else CONTROL):
        header = parse_header(view, position)
        if header.attributes & CONTROL or (is_aborted and is_aborted(header)):
            yield position, header


def _positions_with(view: memoryview, flags: int) -> Iterator[int]:
    """Yield the position of each batch that has one of the attribute bits `flags`."""
    position, end, skipped = 0, len(view), 0
    while position < end:
        length, attributes = _unpack_length_and_attributes(view, position)
        if attributes & flags:
            skipped = 0
            yield position
        elif (skipped := skipped + 1) >= _MIN_RUN_BATCHES:
            position += run_size(view[position + PREFIX_SIZE + length :], flags)
        position += PREFIX_SIZE + length


def control_batch(header: BatchHeader, *, commit: bool = False) -> bytes:
    """Build a Kafka control batch at the last offset of `header`.

    Every Kafka client moves past a control record without delivering it, whereas some never move past an empty batch.
    """
    time, producer = header.max_timestamp, (header.producer_id, header.producer_epoch, -1)
    rest = _pack_after_crc(TRANSACTIONAL | CONTROL, 0, time, time, *producer, 1) + _CONTROL_RECORDS[commit]
    length = CRC_FROM + len(rest) - PREFIX_SIZE
    return _pack_through_crc(header.last_offset, length, header.leader_epoch, MAGIC_KAFKA, crc32c(rest)) + rest


def aborted_transactions(data: Buffer) -> list[bytes]:
    """Return an encoded entry for each abort control batch in `data`, which holds the batches for a Kafka client.

    Some clients fail on an abort marker whose transaction is not listed. Clients drop a producer's batches from the
    listed offset to its next abort marker. The aborted batches are already gone, so each transaction is listed as
    starting at its marker, and no client can drop anything for it.
    """
    entries, abort = [], _CONTROL_RECORDS[False]
    for position in _positions_with(memoryview(data), CONTROL):
        body = position + HEADER_SIZE
        if data[body : body + len(abort)] == abort:
            offset, producer_id = _unpack_offset_and_producer(data, position)
            entries.append(_ABORTED_ENTRY.pack(producer_id, offset))
    return entries


def _hole(base_offset: int, last: BatchHeader, magic: int) -> bytes:
    crc, rest = _hole_after_crc(magic, last.last_offset - base_offset)
    return _pack_through_crc(base_offset, HEADER_SIZE - PREFIX_SIZE, last.leader_epoch, magic, crc) + rest


@lru_cache(maxsize=64)
def _hole_after_crc(magic: int, last_offset_delta: int) -> tuple[int, bytes]:
    rest = _pack_after_crc(HOLE if magic == MAGIC else 0, last_offset_delta, 0, 0, NO_PRODUCER, -1, -1, 0)
    return crc32c(rest), rest
