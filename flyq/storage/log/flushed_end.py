"""The `flushed-end` file: a lower bound for the end of a log that has transactions (S4).

The file is overwritten after each flush and before its acknowledgement. It lets recovery notice a lost tail that looks
like an interrupted write, or like no write at all. It is never synced, so a power failure can leave an older bound or
an invalid file, but never a bound that is too high.
"""

from __future__ import annotations

import contextlib
import errno
import struct

from flyq.host.filesystem import FileSystem
from flyq.model.errors import CorruptState
from flyq.storage.files.checked_file import encode_checked, read_checked
from flyq.storage.files.file_cache import FileCache, Token

FLUSHED_END_FILE = "flushed-end"
_KIND = b"FQFE"
_CONTENT = struct.Struct(">qq")
"""The log's generation and the offset. Their size is fixed, so that each write covers the previous one."""


class FlushedEndWriter:
    """Keeps the file of one log up to date. The caller holds the log's lock."""

    def __init__(self, fs: FileSystem, cache: FileCache, directory: str) -> None:
        self._fs = fs
        self._cache = cache
        self._path = f"{directory}/{FLUSHED_END_FILE}"
        self._token = Token()

    def write(self, generation: int, offset: int) -> None:
        """Record that everything below `offset` is flushed."""
        # The records are already durable and the old bound is still true, so an error must not fail the flush.
        with contextlib.suppress(OSError):
            file = self._cache.get(self._token, lambda: self._fs.open_overwrite(self._path))
            file.overwrite(encode_checked(_KIND, _CONTENT.pack(generation, offset)))

    def close(self) -> None:
        """Release the file."""
        self._cache.forget(self._token)


def read_flushed_end(fs: FileSystem, directory: str, generation: int) -> int | None:
    """Return the bound, or None if the file is missing, invalid or from another generation. Raises `OSError`."""
    try:
        content = read_checked(fs, f"{directory}/{FLUSHED_END_FILE}", _KIND)
        saved_generation, offset = _CONTENT.unpack(content)
    except (FileNotFoundError, CorruptState, TypeError, struct.error):
        return None
    except OSError as error:
        if error.errno != errno.EIO:
            raise
        return None
    return int(offset) if saved_generation == generation else None
