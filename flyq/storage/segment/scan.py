"""Scans the batches of a log file in order, using large reads."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import TypeAlias

from fastcrc.crc32 import iscsi as crc32c

from flyq.host.filesystem import File
from flyq.model.limits import MAX_BATCH_BYTES, MIB
from flyq.records.batch_scan import MAX_OFFSET, Run, scan_run
from flyq.records.header import CRC_FROM, HEADER, HEADER_SIZE, MAGIC, MAGIC_KAFKA, PREFIX_SIZE
from flyq.records.verified_runs import BATCHES_PER_CALL

Fields: TypeAlias = tuple[int, int, int, int, int, int, int, int, int, int, int, int, int]
"""An unpacked batch header. The constants below are indexes into it. `EPOCH` is the leader epoch, and `F_MAGIC` is
the field that holds the batch format's magic number."""
BASE_OFFSET, LENGTH, EPOCH, F_MAGIC, CRC, LAST_OFFSET_DELTA, MAX_TIMESTAMP = 0, 1, 2, 3, 4, 6, 8
ATTRIBUTES, PRODUCER_ID, PRODUCER_EPOCH, SEQUENCE, RECORD_COUNT = 5, 9, 10, 11, 12

SCAN_CHUNK = MIB
_unpack = HEADER.unpack_from


class Damage(Exception):
    """An invalid batch. `position` is its file position, and `offset` the base offset expected there."""

    def __init__(self, position: int, offset: int, reason: str) -> None:
        super().__init__(f"at offset {offset} (position {position}): {reason}")
        self.position = position
        self.offset = offset
        self.reason = reason


def scan(
    file: File, start: int, end: int, expected: int, *, verify: bool = True, chunk: int = SCAN_CHUNK
) -> Iterator[tuple[int, Fields, memoryview]]:
    """Yield the (position, fields, bytes) of each batch in `file[start:end]`.

    The first batch must have the base offset `expected`. Lengths, offset contiguity and format are always checked, and
    checksums if `verify` is set. Buffers `chunk` bytes, or one batch if larger. Raises `OSError`, or `Damage` at the
    first invalid batch after yielding the earlier ones.
    """
    position, needed_bytes = start, 0
    while position < end:
        read_size = min(max(chunk, needed_bytes), end - position)
        view = memoryview(file.pread(read_size, position))
        available, cursor, needed_bytes = len(view), 0, HEADER_SIZE
        while available - cursor >= HEADER_SIZE:
            fields = _unpack(view, cursor)
            size = fields[LENGTH] + PREFIX_SIZE
            if reason := header_problem(fields, size, expected):
                raise Damage(position + cursor, expected, reason)
            if cursor + size > available:
                needed_bytes = size
                break
            if verify and crc32c(view[cursor + CRC_FROM : cursor + size]) != fields[CRC]:
                raise Damage(position + cursor, expected, "checksum mismatch")
            yield position + cursor, fields, view[cursor : cursor + size]
            expected += fields[LAST_OFFSET_DELTA] + 1
            cursor += size
        position += cursor
        if position + needed_bytes > end and position < end:
            raise Damage(position, expected, f"the batch needs {needed_bytes} bytes, but only {end - position} remain")
        if available < read_size:
            raise Damage(position, expected, "unexpected end of file")


def scan_runs(
    file: File,
    start: int,
    end: int,
    expected: int,
    *,
    verify: bool = True,
    chunk: int = SCAN_CHUNK,
    limit_at: Callable[[int], int] | None = None,
    max_batches: int = BATCHES_PER_CALL,
) -> Iterator[tuple[int, Fields, Run, memoryview]]:
    """Like `scan`, but yield the (position, first batch's fields, summary, bytes) of runs with one leader epoch.

    A run that starts at an offset stays below `limit_at(offset)`, such as the end of that offset's epoch. A batch that
    passes this limit is a run by itself.
    """
    position, view = start, memoryview(b"")
    while position < end:
        if len(view) < (needed_bytes := _needed_bytes(view, expected)):
            view = memoryview(file.pread(min(max(chunk, needed_bytes), end - position), position))
        run = None
        if len(view) >= HEADER_SIZE and expected <= MAX_OFFSET:
            fields = _unpack(view)
            limit = MAX_OFFSET if limit_at is None else limit_at(expected)
            run = scan_run(view, expected, limit, fields[EPOCH], verify, max_batches)
            if not run.size:
                run = scan_run(view, expected, MAX_OFFSET, None, verify, 1)
        if run is None or not run.size:  # `scan` decides whether the batch is damaged
            _, fields, view = next(scan(file, position, end, expected, verify=verify, chunk=HEADER_SIZE))
            run = _run_of(fields, view)
        yield position, fields, run, view[: run.size]
        position, expected, view = position + run.size, run.next_offset, view[run.size :]


def _needed_bytes(view: memoryview, expected: int) -> int:
    """Return the size of the first batch, or of a header if that is incomplete or invalid."""
    if len(view) < HEADER_SIZE:
        return HEADER_SIZE
    fields: Fields = _unpack(view)
    size = fields[LENGTH] + PREFIX_SIZE
    return HEADER_SIZE if header_problem(fields, size, expected) else size


def _run_of(fields: Fields, batch: memoryview) -> Run:
    """Summarize a batch that `scan` accepts. Unlike `scan_run`, it tolerates a negative record count."""
    if (run := scan_run(batch)).size:
        return run
    next_offset, newest = fields[BASE_OFFSET] + fields[LAST_OFFSET_DELTA] + 1, max(fields[MAX_TIMESTAMP], -1)
    return Run(len(batch), next_offset, 1, fields[RECORD_COUNT], 1 << fields[F_MAGIC], fields[ATTRIBUTES], newest)


def header_problem(fields: Fields, size: int, expected: int) -> str:
    """Return why a batch of `size` bytes that should start at offset `expected` has an invalid header, or ""."""
    if size < HEADER_SIZE or size > MAX_BATCH_BYTES:
        return f"invalid batch size of {size} bytes"
    if fields[BASE_OFFSET] != expected:
        return f"unexpected base offset {fields[BASE_OFFSET]}"
    if fields[LAST_OFFSET_DELTA] < 0:
        return "the batch has a negative offset delta"
    if fields[F_MAGIC] != MAGIC and fields[F_MAGIC] != MAGIC_KAFKA:
        return f"the batch has unknown format {fields[F_MAGIC]}"
    return ""
