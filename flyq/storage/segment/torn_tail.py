"""Saves the tail of a log's last segment for inspection, before recovery truncates it.

The tail starts at the first invalid batch, at position `segment.size`, and ends at the end of the file, at `size`.
"""

from __future__ import annotations

import contextlib
import errno

from flyq.host.filesystem import File, FileSystem
from flyq.model.errors import CorruptBatch
from flyq.model.limits import MAX_BATCH_BYTES, MIB
from flyq.records.header import HEADER_SIZE, check_batch, parse_header
from flyq.storage.files.failures import is_full
from flyq.storage.segment.segment import Segment

SAVED_TAIL_SUFFIX = ".cut-at-"


def intact_batch_follows(segment: Segment, size: int) -> bool:
    """Return whether an intact batch follows the invalid one at `segment.size`, in a file of `size` bytes."""
    file, position = segment.file(), segment.size
    head = file.pread(HEADER_SIZE, position)
    if len(head) < HEADER_SIZE:
        return False
    next_position = position + parse_header(head).size
    if not position < next_position < size:
        return False
    data = file.pread(min(MAX_BATCH_BYTES, size - next_position), next_position)
    try:
        return check_batch(data, 0, len(data)).base_offset > segment.next_offset
    except CorruptBatch:
        return False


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
        while position < end:
            chunk = source.pread(min(MIB, end - position), position)
            if not chunk:
                raise OSError(errno.EIO, "the file was truncated while being read", source.path)
            if target.append([chunk]) != len(chunk):
                raise OSError(errno.ENOSPC, "short write", path)
            position += len(chunk)
        target.sync()
    finally:
        target.close()
