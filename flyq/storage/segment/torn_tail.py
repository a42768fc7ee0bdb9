"""Preserves data that follows the first invalid batch of the last segment, for inspection."""

from __future__ import annotations

import contextlib
import errno

from flyq.host.filesystem import File, FileSystem
from flyq.model.errors import CorruptBatch
from flyq.model.limits import MAX_BATCH_BYTES, MIB
from flyq.records.header import HEADER_SIZE, check_batch, parse_header
from flyq.storage.files.failures import is_full
from flyq.storage.segment.segment import Segment

CUT_SUFFIX = ".cut-at-"


def good_behind(segment: Segment, size: int) -> bool:
    """Return whether an intact batch follows the invalid one at `segment.size`, in a file of `size` bytes."""
    file, at = segment.file(), segment.size
    head = file.pread(HEADER_SIZE, at)
    if len(head) < HEADER_SIZE:
        return False
    follows = at + parse_header(head).size
    if not at < follows < size:
        return False
    data = file.pread(min(MAX_BATCH_BYTES, size - follows), follows)
    try:
        return check_batch(data, 0, len(data)).base_offset > segment.next_offset
    except CorruptBatch:
        return False


def keep_tail(fs: FileSystem, directory: str, segment: Segment, size: int) -> str:
    """Durably copy the tail that is about to be truncated to a file next to the segment, and return its path.

    On `OSError`, including a full disk, the partial copy is removed. The caller must then not truncate, so that the
    next startup can retry.
    """
    path = f"{segment.stem}{CUT_SUFFIX}{segment.next_offset}"
    fs.unlink(path)
    try:
        _copy(segment.file(), segment.size, size, fs, path)
        fs.sync_dir(directory)
    except OSError as error:
        with contextlib.suppress(OSError):
            fs.unlink(path)
        if is_full(error):
            why = f"{size - segment.size} bytes after a damaged batch must be saved before truncation"
            raise OSError(error.errno, why, path) from error
        raise
    return path


def _copy(source: File, at: int, end: int, fs: FileSystem, path: str) -> None:
    target = fs.open_append(path, exclusive=True)
    try:
        while at < end:
            piece = source.pread(min(MIB, end - at), at)
            if not piece:
                raise OSError(errno.EIO, "the file was truncated while being read", source.path)
            if target.append([piece]) != len(piece):
                raise OSError(errno.ENOSPC, "short write", path)
            at += len(piece)
        target.sync()
    finally:
        target.close()
