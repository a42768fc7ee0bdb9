"""The in-memory offset and time index of a segment, and the journal that persists it.

One thread appends while others search. Each index is a pair of arrays: the keys that are searched, and their values. An
append extends the keys last, so a search never finds a key whose value is still missing.

Release builds compile this module with mypyc; see CONTRIBUTING.md for the rules.
"""

from __future__ import annotations

import struct
import sys
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Callable
from typing import Final, NamedTuple

from flyq.host.filesystem import Buffer, FileSystem
from flyq.records.header import PREFIX_SIZE
from flyq.storage.files.log_types import NO_TIMESTAMP
from flyq.storage.segment.index_format import (
    MAX_RELATIVE,
    OFFSET_ENTRY,
    OFFSETS,
    TIME_ENTRY,
    TIMES,
    Footer,
    IndexKind,
    decode_entries,
    decode_journal,
    encode_block,
    encode_entries,
    encode_sealed,
    journal_seed,
)
from flyq.storage.segment.index_strategy import ByteInterval, Candidate, Wants

_JOURNAL_LIMIT = 512 * 1024 * 1024
_unpack_indexed: Final = struct.Struct(">qi23xq").unpack_from
"""Returns a batch's base offset, length and largest timestamp."""


class ScanStart(NamedTuple):
    """The batch at which a forward scan starts: its relative base offset and its file position.

    `next_position` is the position of the next indexed batch. If it is None, use the end of the segment.
    """

    relative: int
    position: int
    next_position: int | None


class ActiveIndex:
    """A segment's index in memory. The predicate `wants` selects the batches that get an entry.

    `tag` identifies the index strategy and its settings. Arguments named `relative` are offsets relative to the
    segment's base offset.
    """

    __slots__ = (
        "_last_position",
        "_last_relative",
        "_min_distance",
        "_positions",
        "_relative_offsets",
        "_time_offsets",
        "_times",
        "_wants",
        "tag",
    )

    def __init__(self, tag: str, wants: Wants) -> None:
        self.tag = tag
        self._wants: Callable[[Candidate], object] = wants  # a plugin may return any true or false value
        self._min_distance = wants.size if isinstance(wants, ByteInterval) else 0
        self._relative_offsets = array("I")
        self._positions = array("I")
        self._times = array("q")
        self._time_offsets = array("I")
        self._last_position = self._last_relative = 0

    def index_batch(self, position: int, relative: int, max_earlier_timestamp: int) -> None:
        """Index a batch if the strategy selects it. `max_earlier_timestamp` covers all earlier batches."""
        if position - self._last_position < self._min_distance:
            return
        newest = self._times[-1] if self._times else NO_TIMESTAMP
        # `tuple.__new__` avoids the Python frame of a named tuple's constructor.
        candidate = tuple.__new__(
            Candidate, (position, relative, max_earlier_timestamp, self._last_position, self._last_relative, newest)
        )
        if not self._wants(candidate) or relative > MAX_RELATIVE:
            return
        self._positions.append(position)
        self._relative_offsets.append(relative)
        self._last_position, self._last_relative = position, relative
        if max_earlier_timestamp > newest:
            self._time_offsets.append(relative)
            self._times.append(max_earlier_timestamp)

    def index_run(self, position: int, data: Buffer, segment_base: int, newest: int) -> int:
        """Like `index_batch` for each of the whole, valid batches in `data`, which starts at `position`.

        `newest` is the largest timestamp of all earlier batches. Returns the largest one including these.
        """
        cursor, size = 0, len(data)
        due = self._last_position + self._min_distance - position
        while cursor < size:
            fields: tuple[int, int, int] = _unpack_indexed(data, cursor)
            offset, length, timestamp = fields
            if cursor >= due:
                self.index_batch(position + cursor, offset - segment_base, newest)
                due = self._last_position + self._min_distance - position
            if timestamp > newest:
                newest = timestamp
            cursor += length + PREFIX_SIZE
        return newest

    def locate(self, relative: int) -> ScanStart:
        """The last entry at or below `relative`."""
        relative_offsets = self._relative_offsets
        i = bisect_right(relative_offsets, min(relative, MAX_RELATIVE))
        next_position = self._positions[i] if i < len(relative_offsets) else None
        if not i:
            return ScanStart(0, 0, next_position)
        return ScanStart(relative_offsets[i - 1], self._positions[i - 1], next_position)

    def locate_position(self, position: int) -> ScanStart:
        """The last entry at or below a position of the file."""
        i = bisect_right(self._positions, position, 0, len(self._relative_offsets))
        return self.locate(self._relative_offsets[i - 1] if i else -1)

    def locate_time(self, timestamp: int) -> int:
        """A relative offset before which every record is older than `timestamp`."""
        i = bisect_left(self._times, timestamp)
        return self._time_offsets[i - 1] if i else 0

    def newest_time_below(self, relative: int) -> int:
        """Largest timestamp of the batches before the entry at `relative`."""
        i = bisect_right(self._time_offsets, relative)
        return self._times[i - 1] if i else NO_TIMESTAMP

    @property
    def entries(self) -> int:
        """Number of offset entries."""
        return len(self._relative_offsets)

    @property
    def size(self) -> int:
        """Bytes of all entries."""
        return len(self._relative_offsets) * OFFSET_ENTRY.size + len(self._times) * TIME_ENTRY.size

    def raw(self) -> tuple[bytes, bytes]:
        """Return all offset and time entries in their file encoding."""
        return self.offset_bytes(0), self.time_bytes(0)

    def sealed(self, footer: Footer) -> tuple[bytes, bytes]:
        """Return the contents of the sealed offset and time index files."""
        return (
            encode_sealed(OFFSETS, self.offset_bytes(0), footer),
            encode_sealed(TIMES, self.time_bytes(0), footer),
        )

    def offset_bytes(self, start: int) -> bytes:
        """Encode the offset entries from index `start` on."""
        count = len(self._relative_offsets)
        return _interleave("<%dI", self._relative_offsets[start:count], self._positions[start:count])

    def time_bytes(self, start: int) -> bytes:
        """Encode the time entries from index `start` on."""
        count = len(self._times)
        return encode_entries(TIME_ENTRY, self._times[start:count], self._time_offsets[start:count])

    def drop_from(self, position: int) -> None:
        """Drop the entries at or after a file position, for a truncation. Not safe during concurrent searches."""
        kept = bisect_left(self._positions, position)
        if kept < len(self._positions):
            kept_times = bisect_left(self._time_offsets, self._relative_offsets[kept])
            del self._positions[kept:], self._relative_offsets[kept:]
            del self._time_offsets[kept_times:], self._times[kept_times:]
        self._note_last_entry()

    def _note_last_entry(self) -> None:
        self._last_position = self._positions[-1] if self._positions else 0
        self._last_relative = self._relative_offsets[-1] if self._relative_offsets else 0

    def load(self, offsets: bytes, times: bytes, below: int) -> bool:
        """Load entries up to and including the relative offset `below`. The caller has verified their checksums.

        Returns False and loads nothing unless the offsets, positions and timestamps all strictly increase.
        """
        offset_fields, time_fields = decode_entries(OFFSET_ENTRY, offsets), decode_entries(TIME_ENTRY, times)
        if offset_fields is None or time_fields is None:
            return False
        (relative_offsets, positions), (timestamps, time_offsets) = offset_fields, time_fields
        count, time_count = bisect_right(relative_offsets, below), bisect_right(time_offsets, below)
        self._positions.extend(positions[:count])
        self._relative_offsets.extend(relative_offsets[:count])
        self._time_offsets.extend(time_offsets[:time_count])
        self._times.extend(timestamps[:time_count])
        self._note_last_entry()
        return True


class IndexJournal:
    """The two append-only files that persist an active segment's index.

    They are never fsynced: recovery rebuilds missing or torn entries from the log. Time entries are written first. A
    block of offset entries is valid only if the time entries written before it are intact too.
    """

    def __init__(self, fs: FileSystem, stem: str, base_offset: int, tag: str) -> None:
        self._fs = fs
        self._stem = stem
        self._offsets = _JournalFile(OFFSETS, journal_seed(OFFSETS, base_offset, tag))
        self._times = _JournalFile(TIMES, journal_seed(TIMES, base_offset, tag))
        self._start_new_files = True

    def read(self) -> tuple[bytes, bytes]:
        """Return the valid offset and time entries. If either file is partly invalid, `write` will replace both."""
        time_data, offset_data = self._bytes(TIMES), self._bytes(OFFSETS)
        times = decode_journal(TIMES, time_data, self._times.seed)
        offsets = decode_journal(OFFSETS, offset_data, self._offsets.seed, times.crcs)
        self._offsets.written, self._offsets.crc = offsets.counts[-1], offsets.crcs[-1]
        # `offsets.time_blocks` is the number of time journal blocks that preceded the last valid offset block.
        self._times.written, self._times.crc = times.counts[offsets.time_blocks], times.crcs[offsets.time_blocks]
        intact = offsets.valid_bytes == len(offset_data) and times.valid_bytes == len(time_data)
        self._start_new_files = not (intact and offsets.valid_bytes and offsets.time_blocks == len(times.crcs) - 1)
        return offsets.entries, times.entries[: self._times.written * TIMES.entry.size]

    def _bytes(self, kind: IndexKind) -> bytes:
        try:
            return self._fs.read_bytes(self._stem + kind.suffix, limit=_JOURNAL_LIMIT)
        except FileNotFoundError:
            return b""

    def matches(self, index: ActiveIndex, offsets: bytes, times: bytes) -> bool:
        """Return whether the entries from `read` are a prefix of `index`."""
        return index.offset_bytes(0).startswith(offsets) and index.time_bytes(0).startswith(times)

    def reset(self) -> None:
        """Make the next write start new files, because the existing ones no longer match the index."""
        self._start_new_files = True

    def pending(self, index: ActiveIndex) -> int:
        """Count the offset entries not yet written."""
        return index.entries if self._start_new_files else index.entries - self._offsets.written

    def write(self, index: ActiveIndex) -> None:
        """Append the new entries. After an `OSError`, the next write starts new files."""
        start_new_files, self._start_new_files = self._start_new_files, True
        for journal, encode in ((self._times, index.time_bytes), (self._offsets, index.offset_bytes)):
            if start_new_files:
                journal.written, journal.crc = 0, journal.seed
            # An offset block's checksum depends on `link`, which ties it to the time entries written so far.
            link = self._times.crc if journal is self._offsets else 0
            self._append(journal, encode(journal.written), link, start_new_files)
        self._start_new_files = False

    def _append(self, journal: _JournalFile, entries: bytes, link: int, start_new_files: bool) -> None:
        path = self._stem + journal.kind.suffix
        if not entries:
            if start_new_files:
                self._fs.unlink(path)
            return
        block, crc = encode_block(journal.kind, entries, journal.crc, link)
        target = path + ".tmp" if start_new_files or not journal.written else path
        if target != path:
            self._fs.unlink(target)
        file = self._fs.open_append(target)
        try:
            if file.append([block]) != len(block):
                raise OSError(28, "short write", target)
        finally:
            file.close()
        if target != path:
            self._fs.rename(target, path)
        journal.crc = crc
        journal.written += len(entries) // journal.kind.entry.size


class _JournalFile:
    """One journal file's number of `written` entries, and its running checksum `crc`, which starts at `seed`."""

    __slots__ = ("crc", "kind", "seed", "written")

    def __init__(self, kind: IndexKind, seed: int) -> None:
        self.kind = kind
        self.seed = self.crc = seed
        self.written = 0


def _interleave(layout: str, first: array[int], second: array[int]) -> bytes:
    interleaved = array("I", bytes(first.itemsize * 2 * len(first)))
    interleaved[::2] = first
    interleaved[1::2] = second
    if interleaved.itemsize == 4 and sys.byteorder == "little":
        return interleaved.tobytes()
    return struct.pack(layout % len(interleaved), *interleaved)
