"""Sorts terms into index blocks, and merges blocks. See `file_format.py` for the layout.

A *body* is a block without its checksum.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from flyq.host import raw
from flyq.secondary.file_format import ENTRIES_PER_BLOCK, OFFSETS_PER_BLOCK, OFFSETS_PER_ENTRY, Offsets

_MAX_ENTRIES, _MAX_OFFSETS, _MAX_ENTRY_OFFSETS = ENTRIES_PER_BLOCK, OFFSETS_PER_BLOCK, OFFSETS_PER_ENTRY


def sorted_bodies(terms: Sequence[bytes], offsets: Sequence[Offsets], base: raw.i64) -> Iterator[bytes]:
    """Yield the bodies of unsorted terms in term order. `offsets` has those of each term, from `base` on."""
    builder: _Builder = _Builder()
    for index in sorted(range(len(terms)), key=terms.__getitem__):
        term, found = terms[index], offsets[index]
        for offset in (found,) if isinstance(found, int) else found:
            while not builder.put(term, offset - base):
                yield builder.body()
                builder = _Builder()
    if builder.terms:
        yield builder.body()


def merge(sources: Iterable[tuple[Iterable[bytes], int]]) -> Iterator[tuple[bytes, list[bytes]]]:
    """Yield the body and the terms of each merged block. Raises `ValueError` for a malformed body.

    Each source is a pair: bodies in term order, and a number to add to their offsets. The offsets of equal terms stay
    in the order of the sources.
    """
    cursors: list[_Cursor] = []
    for rank, (bodies, shift) in enumerate(sources):
        _advance(_Cursor(bodies, rank, shift), cursors)
    while cursors:
        builder: _Builder = _Builder()
        _fill(builder, cursors)
        if builder.terms:
            yield builder.body(), builder.terms


class _Builder:
    """The columns of one block."""

    def __init__(self) -> None:
        self.terms: list[bytes] = []
        self._lengths, self._counts, self._offsets = bytearray(), bytearray(), bytearray(4 * _MAX_OFFSETS)
        self._offset_count = 0

    def put(self, term: bytes, offset: raw.i64) -> bool:
        """Add one relative offset of a term, or return False if the block is full."""
        if offset >> 32:
            raise OverflowError("an offset is outside the range of the index file")
        if self._offset_count == _MAX_OFFSETS:
            return False
        last: raw.i64 = len(self.terms) - 1
        if last >= 0 and self._counts[last] < _MAX_ENTRY_OFFSETS and raw.order(term, self.terms[last]) == 0:
            self._counts[last] += 1
        elif last + 1 == _MAX_ENTRIES:
            return False
        else:
            self._lengths.append(len(term))
            self._counts.append(1)
            self.terms.append(term)
        at: raw.i64 = 4 * self._offset_count
        self._offsets[at], self._offsets[at + 1] = offset >> 24, offset >> 16 & 255
        self._offsets[at + 2], self._offsets[at + 3] = offset >> 8 & 255, offset & 255
        self._offset_count += 1
        return True

    def body(self) -> bytes:
        count, offsets = len(self.terms).to_bytes(2), self._offsets[: 4 * self._offset_count]
        return b"".join((count, self._lengths, self._counts, b"".join(self.terms), offsets))


class _Cursor:
    """A position in a source: an entry with its term, and the next of that entry's offsets."""

    def __init__(self, bodies: Iterable[bytes], rank: raw.i64, shift: raw.i64) -> None:
        self._bodies, self.rank, self._shift = iter(bodies), rank, shift
        self.term = b""
        self._entry = self._entries = self._offsets_left = 0

    def next_entry(self) -> bool:
        """Return False at the end of the source."""
        if self._entry == self._entries:
            body = next(self._bodies, None)
            if body is None:
                return False
            self._open(body)
        length: raw.i64 = self._data[2 + self._entry]
        self.term = raw.bytes_at(self._data, self._term_at, length)
        self._offsets_left = self._data[2 + self._entries + self._entry]
        self._term_at += length
        self._entry += 1
        return True

    def move_offsets(self, builder: _Builder) -> bool:
        """Add the rest of the entry to `builder`. Return False if that became full first."""
        while self._offsets_left:
            if not builder.put(self.term, raw.u32_at(self._data, self._offset_at) + self._shift):
                return False
            self._offset_at += 4
            self._offsets_left -= 1
        return True

    def _open(self, body: bytes) -> None:
        """Check every length in a body, so that it can be read without further checks."""
        entries: raw.i64 = int.from_bytes(body[:2])
        terms_at: raw.i64 = 2 + 2 * entries
        if not entries or terms_at > len(body):
            raise ValueError("the column lengths do not match the block size")
        offsets_at: raw.i64 = terms_at + sum(body[2 : 2 + entries])
        if offsets_at + 4 * sum(body[2 + entries : terms_at]) != len(body):
            raise ValueError("the column lengths do not match the block size")
        self._view = memoryview(body)
        self._data = raw.bytes_of(self._view)
        self._entry, self._entries, self._term_at, self._offset_at = 0, entries, terms_at, offsets_at


def _fill(builder: _Builder, cursors: list[_Cursor]) -> None:
    """Move the least entries to `builder`, until it is full or there are no more."""
    while cursors:
        least: _Cursor = cursors[-1]
        if not least.move_offsets(builder):
            return
        cursors.pop()
        _advance(least, cursors)


def _advance(cursor: _Cursor, cursors: list[_Cursor]) -> None:
    """If `cursor` has another entry, insert it into `cursors`, which are in descending order of term and rank."""
    if not cursor.next_entry():
        return
    low: raw.i64 = 0
    high: raw.i64 = len(cursors)
    while low < high:
        middle: raw.i64 = (low + high) >> 1
        other: _Cursor = cursors[middle]
        if (raw.order(cursor.term, other.term) or cursor.rank - other.rank) < 0:
            low = middle + 1
        else:
            high = middle
    cursors.insert(low, cursor)
