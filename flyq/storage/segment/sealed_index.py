"""The memory-mapped indexes of a sealed segment, which is a segment that no longer receives appends.

An index file's checksum is verified each time the file is mapped. `stem` is the path of a segment's files without their
suffix. `relative` is an offset minus the segment's base offset.
"""

from __future__ import annotations

import contextlib
import errno
from bisect import bisect_left, bisect_right

from flyq.host.filesystem import Buffer, FileSystem, MappedFile, write_new
from flyq.storage.files.file_cache import FileCache, Token
from flyq.storage.segment.active_index import ScanStart
from flyq.storage.segment.index_format import (
    FOOTER_SIZE,
    MAX_RELATIVE,
    OFFSET_ENTRY,
    OFFSETS,
    TIME_ENTRY,
    TIMES,
    Footer,
    IndexKind,
    decode_footer,
    decode_sealed,
)


class IndexDamaged(Exception):
    """An index file is missing, stale, misaligned or damaged: it must be rebuilt from the log."""


class _Mapped:
    """A verified memory map, which is unmapped when the last reference is dropped."""

    __slots__ = ("_map", "entries")

    def __init__(self, mapped: MappedFile, entries: memoryview) -> None:
        self._map = mapped
        self.entries = entries


class SealedIndex:
    """Binary search over the mapped index files. Files that do not match `footer` raise `IndexDamaged`."""

    __slots__ = ("_cache", "_fs", "_offset_token", "_stem", "_time_token", "footer")

    def __init__(self, fs: FileSystem, cache: FileCache, stem: str, footer: Footer) -> None:
        self._fs = fs
        self._cache = cache
        self._stem = stem
        self.footer = footer
        self._offset_token = Token()
        self._time_token = Token()

    @property
    def tag(self) -> str:
        """The name and parameters of the index strategy that chose which batches have an entry."""
        return self.footer.tag

    @property
    def entries(self) -> int:
        """Number of offset entries."""
        return self.footer.entries

    @property
    def size(self) -> int:
        """The size of the offset index file. It excludes the time index, which has up to 12 bytes per entry."""
        return self.footer.entries * OFFSET_ENTRY.size + FOOTER_SIZE

    def is_mapped(self) -> bool:
        """Return whether `locate` can run without disk I/O, apart from page faults."""
        return not self.footer.entries or self._cache.peek(self._offset_token) is not None

    def forget(self) -> None:
        """Drop the cached maps after the files were replaced or removed."""
        self._cache.forget(self._offset_token, self._time_token)

    def locate(self, relative: int) -> ScanStart:
        """Return the last indexed batch that starts at or before offset `relative`. Raises `IndexDamaged`."""
        if not self.footer.entries:  # a small segment, whose empty indexes would displace other files in the cache
            return ScanStart(0, 0, None)
        view = self._entries(OFFSETS, self._offset_token)
        count = len(view) // OFFSET_ENTRY.size
        unpack, width = OFFSET_ENTRY.unpack_from, OFFSET_ENTRY.size
        target = min(relative, MAX_RELATIVE)
        i = bisect_right(range(count), target, key=lambda n: unpack(view, n * width)[0])
        next_position = unpack(view, i * width)[1] if i < count else None
        if not i:
            return ScanStart(0, 0, next_position)
        entry_relative, position = unpack(view, (i - 1) * width)
        return ScanStart(entry_relative, position, next_position)

    def locate_position(self, position: int) -> ScanStart:
        """Return the last indexed batch at or before byte `position` of the log file. Raises `IndexDamaged`."""
        view = self._entries(OFFSETS, self._offset_token)
        unpack, width = OFFSET_ENTRY.unpack_from, OFFSET_ENTRY.size
        i = bisect_right(range(len(view) // width), position, key=lambda n: unpack(view, n * width)[1])
        return self.locate(unpack(view, (i - 1) * width)[0] if i else -1)

    def locate_time(self, timestamp: int) -> int:
        """A relative offset before which every record is older than `timestamp`. Raises `IndexDamaged`."""
        if not self.footer.entries:
            return 0
        view = self._entries(TIMES, self._time_token)
        unpack, width = TIME_ENTRY.unpack_from, TIME_ENTRY.size
        i = bisect_left(range(len(view) // width), timestamp, key=lambda n: unpack(view, n * width)[0])
        return int(unpack(view, (i - 1) * width)[1]) if i else 0

    def index_batch(self, position: int, relative: int, max_earlier_timestamp: int) -> None:
        """Raise `RuntimeError`, because a sealed segment cannot grow."""
        raise RuntimeError(f"{self._stem} is sealed")

    def raw(self) -> tuple[bytes, bytes]:
        """Return the encoded entries of the offset index and of the time index. Raises `IndexDamaged`."""
        offsets = self._entries(OFFSETS, self._offset_token)
        return bytes(offsets), bytes(self._entries(TIMES, self._time_token))

    def _entries(self, kind: IndexKind, token: Token) -> memoryview:
        return self._cache.get(token, lambda: self._map(kind)).entries

    def _map(self, kind: IndexKind) -> _Mapped:
        path = self._stem + kind.suffix
        try:
            mapped = self._fs.map_read(path)
        except FileNotFoundError:
            raise IndexDamaged(f"{path} is missing") from None
        except OSError as error:
            if error.errno == errno.EIO:
                raise IndexDamaged(f"{path} cannot be read: {error}") from None
            raise
        found = decode_sealed(kind, mapped.view())
        if found is None or not _same_segment(found[0], self.footer):
            raise IndexDamaged(f"{path} is damaged or belongs to another segment")
        return _Mapped(mapped, found[1])


def _same_segment(a: Footer, b: Footer) -> bool:
    return (a.base_offset, a.next_offset, a.log_size, a.tag) == (b.base_offset, b.next_offset, b.log_size, b.tag)


def read_footer(fs: FileSystem, stem: str, kind: IndexKind) -> Footer | None:
    """Read only the footer of an index file. Return None if the file is missing or invalid. Raises `OSError`."""
    try:
        file = fs.open_read(stem + kind.suffix)
    except FileNotFoundError:
        return None
    try:
        size = file.size()
        tail: Buffer = file.pread(FOOTER_SIZE, size - FOOTER_SIZE) if size >= FOOTER_SIZE else b""
        return decode_footer(kind, tail, size)
    finally:
        file.close()


def write_sealed(fs: FileSystem, directory: str, stem: str, files: tuple[bytes, bytes]) -> None:
    """Durably replace the offset and time index files, each by rename. Raises `OSError`."""
    temporary = [f"{stem}{kind.suffix}.tmp" for kind in (OFFSETS, TIMES)]
    try:
        for path, data in zip(temporary, files, strict=True):
            write_new(fs, path, data)
        for path in temporary:
            fs.rename(path, path.removesuffix(".tmp"))
    except OSError:
        for path in temporary:
            with contextlib.suppress(OSError):
                fs.unlink(path)
        raise
    fs.sync_dir(directory)
