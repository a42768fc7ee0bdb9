"""Classifies the invalid tail of a log's last segment, and saves it for inspection before recovery truncates it.

The tail starts at the first invalid batch, which `damage` describes, and ends at the end of the file, at `size`.
"""

from __future__ import annotations

import contextlib
import errno
from collections.abc import Iterator

from fastcrc.crc32 import iscsi as crc32c

from flyq.host.bulk_writes import BulkWriter
from flyq.host.filesystem import File, FileSystem
from flyq.model.errors import CorruptBatch
from flyq.model.limits import MAX_BATCH_BYTES, MIB
from flyq.records.header import CRC_FROM, HEADER_SIZE, check_batch, parse_header
from flyq.storage.files.failures import is_full
from flyq.storage.segment.scan import Damage, header_problem
from flyq.storage.segment.segment import Segment

SAVED_TAIL_SUFFIX = ".cut-at-"
_SECTOR_BYTES = 512


def is_torn_write(file: File, damage: Damage, size: int, *, power_failed: bool) -> bool:
    """Return whether a crash can explain the tail. If not, it is corruption, and may have been acknowledged.

    A killed process leaves only the start of a valid batch. A power failure can also leave arbitrary bytes at the end
    of the file, and zeros up to the end of any sector that was not written.
    """
    tail = _read_tail(file, damage, size)
    if len(tail) < HEADER_SIZE:
        return True
    if power_failed:
        following = _next_intact_batch(tail, damage.offset)
        return not following or _may_lack_a_sector(tail, damage.position, following)
    header = parse_header(tail)
    if header_problem(header, header.size, damage.offset) or header.size <= len(tail):
        return False
    return not _true_size(tail)  # the checksum does not cover the length


def _may_lack_a_sector(tail: bytearray, position: int, size: int) -> bool:
    """Return whether the first batch, of `size` bytes at the file `position`, has zeros up to the end of a sector."""
    if 0 in tail[(-position - 1) % _SECTOR_BYTES : size : _SECTOR_BYTES]:
        return True
    # The last sector may end in the next batch, which is still intact if that is within its leading zeros.
    return not any(tail[size - 1 : size + (-position - size) % _SECTOR_BYTES])


def intact_batch_follows(file: File, damage: Damage, size: int) -> bool:
    """Return whether an intact batch follows the invalid one, in a file of `size` bytes."""
    return bool(_next_intact_batch(_read_tail(file, damage, size), damage.offset))


def _read_tail(file: File, damage: Damage, size: int) -> bytearray:
    """Read enough of the tail to hold its first two batches."""
    return file.pread(min(2 * MAX_BATCH_BYTES, size - damage.position), damage.position)


def _next_intact_batch(tail: bytearray, offset: int) -> int:
    """Return the position of the batch after the invalid one, which should start at `offset`, or 0 if it is invalid."""
    if len(tail) < HEADER_SIZE:
        return 0
    position = _true_size(tail) or parse_header(tail).size
    if not HEADER_SIZE <= position < len(tail):
        return 0
    try:
        return position if check_batch(tail, position, len(tail) - position).base_offset > offset else 0
    except CorruptBatch:
        return 0


def _true_size(tail: bytearray) -> int:
    """Return the size at which the first batch matches its checksum, whatever its length field says, or 0."""
    header, view = parse_header(tail), memoryview(tail)
    crc, checked_to = crc32c(view[CRC_FROM:HEADER_SIZE]), HEADER_SIZE
    for end in _possible_ends(tail, (header.next_offset % 2**64).to_bytes(8, "big")):
        crc, checked_to = crc32c(view[checked_to:end], crc), end
        if crc == header.crc:
            return end
    return 0


def _possible_ends(tail: bytearray, next_base_offset: bytes) -> Iterator[int]:
    """Yield, in order, the positions that are followed by the next batch's base offset, or by a prefix of it."""
    position = HEADER_SIZE - 1
    while (position := tail.find(next_base_offset, position + 1)) >= 0:
        yield position
    for position in range(max(HEADER_SIZE, len(tail) - len(next_base_offset) + 1), len(tail) + 1):
        if next_base_offset.startswith(tail[position:]):
            yield position


def save_tail(fs: FileSystem, directory: str, segment: Segment, size: int) -> str:
    """Durably copy the tail that is about to be truncated to a file next to the segment, and return its path.

    On `OSError`, including a full disk, the partial copy is removed. The caller must then not truncate, so that the
    next startup can retry.
    """
    path = f"{segment.stem}{SAVED_TAIL_SUFFIX}{segment.next_offset}"
    fs.unlink(path)
    try:
        _copy(segment.file(), segment.size, size, fs, path)
        fs.sync_dir(directory)
    except OSError as error:
        with contextlib.suppress(OSError):
            fs.unlink(path)
        if is_full(error):
            reason = f"{size - segment.size} bytes after a damaged batch must be saved before truncation"
            raise OSError(error.errno, reason, path) from error
        raise
    return path


def _copy(source: File, position: int, end: int, fs: FileSystem, path: str) -> None:
    target = fs.open_append(path, exclusive=True)
    try:
        writer = BulkWriter(target)
        while position < end:
            chunk = source.pread(min(MIB, end - position), position)
            if not chunk:
                raise OSError(errno.EIO, "the file was truncated while being read", source.path)
            writer.write(chunk)
            position += len(chunk)
        target.sync()
    finally:
        target.close()
