"""A memory-mapped file that holds the secondary index of one range of offsets.

A *term* is a value of the indexed record field. An *entry* is a term with offsets of records that have it. Entries are
sorted by term and stored in *blocks*; a block's *postings* are its decoded entries.

Each block is verified when it is read. The rest of the file is verified when the file is mapped.
"""

from __future__ import annotations

import errno
from bisect import bisect_left
from collections.abc import Iterator, Sequence

from fastcrc.crc32 import iscsi as crc32c

from flyq.host.filesystem import FileSystem, MappedFile
from flyq.secondary.file_format import FOOTER_SIZE, MARK, ROW, Block, Footer, Postings, decode_footer, encode_marks
from flyq.secondary.part import IndexDamaged, offsets_in_range
from flyq.storage.files.file_cache import FileCache, Token

MAX_LOOKUP_BLOCKS = 128
"""The most blocks that a lookup reads from one file. If the term spans more, the lookup scans the log instead."""


class _Mapped:
    """A verified memory map of an index file, unmapped when its last reference is dropped.

    `table`, `names` and `marks` are sections of the file (see `file_format`). `table` holds the position of each
    block, `names` the first term of each block, and `marks` the CRC-16 of each entry's term.
    """

    __slots__ = ("_map", "footer", "marks", "names", "table", "view")

    def __init__(self, mapped: MappedFile, view: memoryview, footer: Footer) -> None:
        self._map = mapped
        self.view = view
        self.footer = footer
        names = footer.blocks_size + footer.blocks * ROW.size
        marks = names + footer.names_size
        self.table = view[footer.blocks_size : names]
        self.names = view[names:marks]
        self.marks = view[marks : marks + footer.entries * MARK.size]

    def first_term(self, block: int) -> bytes:
        """Return the first term of a block."""
        position = ROW.unpack_from(self.table, block * ROW.size)[1]
        return bytes(self.names[position + 1 : position + 1 + self.names[position]])

    def block(self, number: int) -> Block:
        """Read and verify a block. Raises `ValueError`."""
        start = ROW.unpack_from(self.table, number * ROW.size)[0]
        last = number + 1 == self.footer.blocks
        end = self.footer.blocks_size if last else ROW.unpack_from(self.table, (number + 1) * ROW.size)[0]
        return Block(self.view[start:end], self.footer.base)

    def entries_with_mark(self, number: int, mark: bytes) -> Iterator[int]:
        """Yield the index within block `number` of each entry whose term has the CRC-16 `mark`."""
        first = ROW.unpack_from(self.table, number * ROW.size)[2]
        last = number + 1 == self.footer.blocks
        end = self.footer.entries if last else ROW.unpack_from(self.table, (number + 1) * ROW.size)[2]
        marks = bytes(self.marks[first * MARK.size : end * MARK.size])
        position = marks.find(mark)
        while position >= 0:
            if position % MARK.size == 0:
                yield position // MARK.size
            position = marks.find(mark, position + 1)


class IndexFile:
    """An index part stored in a file. If `field` is given, the file must index that record field."""

    def __init__(self, fs: FileSystem, cache: FileCache, path: str, field: str | None = None) -> None:
        self.path = path
        self.retired = False
        """Whether `remove` has been called."""
        self._fs = fs
        self._cache = cache
        self._field = None if field is None else field.encode()
        self._token = Token()
        self.footer = self._mapped().footer

    @property
    def base(self) -> int:
        """The first offset covered."""
        return self.footer.base

    @property
    def next_offset(self) -> int:
        """The offset after the last one covered."""
        return self.footer.next_offset

    @property
    def epoch(self) -> int:
        """Leader epoch of the last offset covered."""
        return self.footer.epoch

    def find(self, term: bytes, *, prefix: bool, low: int, high: int) -> Sequence[int] | None:
        """See `PartitionIndex.find`. Returns None if the matches span more than `MAX_LOOKUP_BLOCKS` blocks."""
        mapped = self._mapped()
        footer = mapped.footer
        found: list[int] = []
        try:
            # Start one block early: the preceding block may end with the term.
            block = max(bisect_left(range(footer.blocks), term, key=mapped.first_term) - 1, 0)
            for number in range(block, footer.blocks):
                first = mapped.first_term(number)
                if first > term and not (prefix and first.startswith(term)):
                    break
                if number - block == MAX_LOOKUP_BLOCKS:
                    return None
                found += (
                    _prefix_matches(mapped.block(number).postings(), term)
                    if prefix
                    else _exact_matches(mapped, number, term)
                )
        except (ValueError, IndexError) as error:  # IndexError: a table entry points outside the file
            raise IndexDamaged(f"{self.path}: {error}") from None
        return offsets_in_range(sorted(set(found)), low, high)

    def blocks(self) -> Iterator[Block]:
        """Yield the verified blocks in order. Raises `IndexDamaged`."""
        mapped = self._mapped()
        try:
            for block in range(mapped.footer.blocks):
                yield mapped.block(block)
        except ValueError as error:
            raise IndexDamaged(f"{self.path}: {error}") from None

    def chunks(self) -> Iterator[Postings]:
        """Yield the postings of each block in order. Raises `IndexDamaged`."""
        return map(Block.postings, self.blocks())

    def verify(self) -> None:
        """Read every block. Raises `IndexDamaged`."""
        for _ in self.blocks():
            pass

    def remove(self) -> None:
        """Unlink the file. Current readers keep their memory map. Raises `OSError`."""
        self.retired = True
        self._cache.forget(self._token)
        self._fs.unlink(self.path)

    def _mapped(self) -> _Mapped:
        mapped: _Mapped = self._cache.get(self._token, self._map)
        return mapped

    def _map(self) -> _Mapped:
        try:
            mapped = self._fs.map_read(self.path)
        except FileNotFoundError:
            raise IndexDamaged(f"{self.path} is missing") from None
        except (OSError, ValueError) as error:  # ValueError: an empty file cannot be mapped
            if isinstance(error, OSError) and error.errno not in (errno.EIO, errno.EINVAL):
                raise
            raise IndexDamaged(f"{self.path} cannot be read: {error}") from None
        view = mapped.view()
        footer = decode_footer(view[-FOOTER_SIZE:], len(view))
        if footer is None:
            raise IndexDamaged(f"{self.path} has no valid footer")
        tables = view[footer.blocks_size : footer.blocks_size + footer.tables_size]
        # `decode_footer` knows only the length of the field name. The name itself is at the end of the tables.
        footer = footer._replace(field=bytes(tables[footer.tables_size - len(footer.field) :]))
        if crc32c(tables) != footer.table_crc or self._field not in (None, footer.field):
            raise IndexDamaged(f"{self.path} is damaged or belongs to another field")
        return _Mapped(mapped, view, footer)


def _exact_matches(mapped: _Mapped, block: int, term: bytes) -> Iterator[int]:
    """Yield the offsets of a term in a block. The block is read only if it has an entry with the term's CRC-16."""
    loaded = None
    for entry in mapped.entries_with_mark(block, encode_marks([term])):
        loaded = loaded or mapped.block(block)
        if loaded.term(entry) == term:
            yield from loaded.offsets(entry)


def _prefix_matches(postings: Postings, prefix: bytes) -> Iterator[int]:
    """Yield the offsets of the terms that start with `prefix`."""
    for entry in range(bisect_left(postings.terms, prefix), len(postings.terms)):
        if not postings.terms[entry].startswith(prefix):
            return
        offsets = postings.offsets[entry]
        if isinstance(offsets, int):
            yield offsets
        else:
            yield from offsets
