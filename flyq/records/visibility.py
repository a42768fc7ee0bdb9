"""Removes transaction markers and aborted batches from the data that is sent to a reader (T10). No I/O.

Other batches are passed on unchanged, including their transactional flag. FlyQ clients ignore the flag. Kafka clients
drop a flagged batch only if the response lists its transaction as aborted, and FlyQ never lists any.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator
from typing import NamedTuple, TypeAlias

from flyq.host.filesystem import Buffer
from flyq.records.header import (
    CONTROL,
    HEADER_SIZE,
    HOLE,
    MAGIC,
    MAGIC_KAFKA,
    NO_PRODUCER,
    TRANSACTIONAL,
    BatchHeader,
    iter_headers,
    seal,
)
from flyq.records.markers import commits, is_marker

IsAborted: TypeAlias = Callable[[BatchHeader], bool] | None
"""Tells whether a batch is aborted, as `Log.is_aborted` does. None for a reader of uncommitted records."""

MAX_SPAN = 2**31
"""The most offsets that one batch can cover, because its last offset delta is a signed 32-bit integer."""
_CONTROL_RECORD = struct.Struct(">4sB2xhB6xx")
"""Kafka's control record. Its key holds the marker type; versions, coordinator epoch and header count are 0."""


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
    for position, header in iter_headers(view):
        if not is_marker(header) and not (is_aborted and is_aborted(header)):
            continue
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
    to fit into `max_bytes`. It always has at least one batch.
    """
    pieces: list[Buffer] = []
    next_offset = size = 0
    for piece, end in _for_kafka(memoryview(data), is_aborted):
        size += len(piece)
        if pieces and size > max_bytes:
            break
        pieces.append(piece)
        next_offset = end
    return Visible(pieces[0] if len(pieces) == 1 else b"".join(pieces), next_offset)


def _for_kafka(view: memoryview, is_aborted: IsAborted) -> Iterator[tuple[Buffer, int]]:
    dropped: BatchHeader | None = None
    for position, header in iter_headers(view):
        dropped = header if is_aborted and is_aborted(header) else None
        if is_marker(header):
            yield control_batch(header, commit=commits(header)), header.next_offset
        elif dropped is None:
            yield view[position : position + header.size], header.next_offset
    if dropped is not None:
        # Without a record at the end, the client would fetch the dropped batches again.
        yield control_batch(dropped), dropped.next_offset


def control_batch(header: BatchHeader, *, commit: bool = False) -> bytearray:
    """Build a Kafka control batch at the last offset of `header`.

    Every Kafka client moves past a control record without delivering it, whereas some never move past an empty batch.
    """
    # Lengths are zigzag varints: 16 bytes of record, 4 of key and 6 of value.
    batch = bytearray(HEADER_SIZE) + _CONTROL_RECORD.pack(b"\x20\0\0\0", 8, commit, 12)
    control = header._replace(
        base_offset=header.last_offset,
        magic=MAGIC_KAFKA,
        attributes=TRANSACTIONAL | CONTROL,
        last_offset_delta=0,
        base_timestamp=header.max_timestamp,
        base_sequence=-1,
        record_count=1,
    )
    seal(batch, control, 0)
    return batch


def _hole(base_offset: int, last: BatchHeader, magic: int) -> bytearray:
    batch = bytearray(HEADER_SIZE)
    attributes, delta = HOLE if magic == MAGIC else 0, last.last_offset - base_offset
    header = BatchHeader(base_offset, 0, last.leader_epoch, magic, 0, attributes, delta, 0, 0, NO_PRODUCER, -1, -1, 0)
    seal(batch, header, 0)
    return batch
