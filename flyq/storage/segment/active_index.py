"""The in-memory offset and time index of a segment, and the journal that persists it.

One thread appends while others search. Each index is a pair of arrays. An append extends the searched array last, so a
search never finds an entry that the other array still lacks.
"""

from __future__ import annotations

import struct
import sys
from array import array
from bisect import bisect_left, bisect_right
from itertools import pairwise
from typing import NamedTuple

from flyq.host.filesystem import FileSystem
from flyq.storage.files.log_types import NO_TIMESTAMP
from flyq.storage.segment.index_format import (
    MAX_RELATIVE,
    OFFSET_ENTRY,
    OFFSETS,
    TIME_ENTRY,
    TIMES,
    Footer,
    IndexKind,
    decode_journal,
    encode_block,
    encode_sealed,
    journal_seed,
)
from flyq.storage.segment.index_strategy import Candidate, Wants

_JOURNAL_LIMIT = 512 * 1024 * 1024


class ScanStart(NamedTuple):
    """The batch at which a forward scan starts: its relative base offset and its file position.

    `next_position` is the position of the next indexed batch. If it is None, use the end of the segment.
    """

    relative: int
    position: int
    next_position: int | None


START = ScanStart(0, 0, None)


class ActiveIndex:
    """A segment's index in memory. The predicate `wants` selects the batches that get an entry."""

    __slots__ = ("_last_position", "_last_relative", "_positions", "_relatives", "_timed", "_times", "_wants", "tag")

    def __init__(self, tag: str, wants: Wants) -> None:
        self.tag = tag
        self._wants = wants
        self._relatives = array("I")
        self._positions = array("I")
        self._times = array("q")
        self._timed = array("I")
        self._last_position = self._last_relative = 0

    def note(self, position: int, relative: int, max_before: int) -> None:
        """Index a batch if the strategy selects it. `max_before` is the segment's largest timestamp before it."""
        newest = self._times[-1] if self._times else NO_TIMESTAMP
        # `tuple.__new__` avoids the Python frame of a named tuple's constructor.
        at = tuple.__new__(
            Candidate, (position, relative, max_before, self._last_position, self._last_relative, newest)
        )
        if not self._wants(at) or relative > MAX_RELATIVE:
            return
        self._positions.append(position)
        self._relatives.append(relative)
        self._last_position, self._last_relative = position, relative
        if max_before > newest:
            self._timed.append(relative)
            self._times.append(max_before)

    def locate(self, relative: int) -> ScanStart:
        """The last entry at or below `relative`."""
        relatives = self._relatives
        i = bisect_right(relatives, min(relative, MAX_RELATIVE))
        following = self._positions[i] if i < len(relatives) else None
        if not i:
            return ScanStart(0, 0, following)
        return ScanStart(relatives[i - 1], self._positions[i - 1], following)

    def locate_position(self, position: int) -> ScanStart:
        """The last entry at or below a position of the file."""
        i = bisect_right(self._positions, position, 0, len(self._relatives))
        return ScanStart(self._relatives[i - 1], self._positions[i - 1], None) if i else START

    def locate_time(self, timestamp: int) -> int:
        """A relative offset before which every record is older than `timestamp`."""
        i = bisect_left(self._times, timestamp)
        return self._timed[i - 1] if i else 0

    def newest_time_below(self, relative: int) -> int:
        """Largest timestamp of the batches before the entry at `relative`."""
        i = bisect_right(self._timed, relative)
        return self._times[i - 1] if i else NO_TIMESTAMP

    @property
    def entries(self) -> int:
        """Number of offset entries."""
        return len(self._relatives)

    @property
    def size(self) -> int:
        """Bytes of all entries."""
        return len(self._relatives) * OFFSET_ENTRY.size + len(self._times) * TIME_ENTRY.size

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
        count = len(self._relatives)
        return _interleave("<%dI", self._relatives[start:count], self._positions[start:count])

    def time_bytes(self, start: int) -> bytes:
        """Encode the time entries from index `start` on."""
        count = len(self._times)
        pairs = zip(self._times[start:count], self._timed[start:count], strict=True)
        return b"".join([TIME_ENTRY.pack(*pair) for pair in pairs])

    def drop_from(self, position: int) -> None:
        """Drop the entries at or after a file position, for a truncation. Not safe during concurrent searches."""
        while self._positions and self._positions[-1] >= position:
            self._positions.pop()
            relative = self._relatives.pop()
            while self._timed and self._timed[-1] >= relative:
                self._timed.pop()
                self._times.pop()
        self._last_position = self._positions[-1] if self._positions else 0
        self._last_relative = self._relatives[-1] if self._relatives else 0

    def load(self, offsets: bytes, times: bytes, below: int) -> bool:
        """Load entries up to and including the relative offset `below`. The caller has verified their checksums.

        Returns False and loads nothing unless the offsets, positions and timestamps all strictly increase.
        """
        pairs = list(OFFSET_ENTRY.iter_unpack(offsets))
        timed = list(TIME_ENTRY.iter_unpack(times))
        if not _rises(pairs) or not _rises(timed):
            return False
        for relative, position in pairs:
            if relative > below:
                break
            self._positions.append(position)
            self._relatives.append(relative)
            self._last_position, self._last_relative = position, relative
        for timestamp, relative in timed:
            if relative > below:
                break
            self._timed.append(relative)
            self._times.append(timestamp)
        return True


class IndexJournal:
    """The two append-only files that persist an active segment's index.

    They are never fsynced: recovery rebuilds missing or torn entries from the log. Time entries are written first. A
    block of offset entries is valid only if the time entries written before it are intact too.
    """

    def __init__(self, fs: FileSystem, stem: str, base_offset: int, tag: str) -> None:
        self._fs = fs
        self._stem = stem
        self._offsets = _Part(OFFSETS, journal_seed(OFFSETS, base_offset, tag))
        self._times = _Part(TIMES, journal_seed(TIMES, base_offset, tag))
        self._fresh = True

    def read(self) -> tuple[bytes, bytes]:
        """Return the valid offset and time entries. If either file has an invalid part, the next write starts anew."""
        time_data, offset_data = self._bytes(TIMES), self._bytes(OFFSETS)
        times = decode_journal(TIMES, time_data, self._times.seed)
        offsets = decode_journal(OFFSETS, offset_data, self._offsets.seed, times.crcs)
        self._offsets.written, self._offsets.crc = offsets.counts[-1], offsets.crcs[-1]
        self._times.written, self._times.crc = times.counts[offsets.link], times.crcs[offsets.link]
        whole = offsets.good == len(offset_data) and times.good == len(time_data)
        self._fresh = not (whole and offsets.good and offsets.link == len(times.crcs) - 1)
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
        self._fresh = True

    def pending(self, index: ActiveIndex) -> int:
        """Count the offset entries not yet written."""
        return index.entries if self._fresh else index.entries - self._offsets.written

    def write(self, index: ActiveIndex) -> None:
        """Append the new entries. After an `OSError`, the next write starts new files."""
        fresh, self._fresh = self._fresh, True
        for part, encode in ((self._times, index.time_bytes), (self._offsets, index.offset_bytes)):
            if fresh:
                part.written, part.crc = 0, part.seed
            link = self._times.crc if part is self._offsets else 0
            self._append(part, encode(part.written), link, fresh)
        self._fresh = False

    def _append(self, part: _Part, entries: bytes, link: int, fresh: bool) -> None:
        path = self._stem + part.kind.suffix
        if not entries:
            if fresh:
                self._fs.unlink(path)
            return
        block, crc = encode_block(part.kind, entries, part.crc, link)
        target = path + ".tmp" if fresh or not part.written else path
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
        part.crc = crc
        part.written += len(entries) // part.kind.entry.size


class _Part:
    """The entry count and running checksum of one journal file."""

    __slots__ = ("crc", "kind", "seed", "written")

    def __init__(self, kind: IndexKind, seed: int) -> None:
        self.kind = kind
        self.seed = self.crc = seed
        self.written = 0


def _rises(pairs: list[tuple[int, ...]]) -> bool:
    return all(a[0] < b[0] and a[1] < b[1] for a, b in pairwise(pairs))


def _interleave(layout: str, first: array[int], second: array[int]) -> bytes:
    mixed = array("I", bytes(first.itemsize * 2 * len(first)))
    mixed[::2] = first
    mixed[1::2] = second
    if mixed.itemsize == 4 and sys.byteorder == "little":
        return mixed.tobytes()
    return struct.pack(layout % len(mixed), *mixed)
