"""The secondary index file format: immutable, sorted by term and fully checksummed.

    blocks       each has at most 256 entries: the entry count (2), each entry's term length (1 each), each entry's
                 offset count (1 each), the terms, the offsets relative to the footer's `base` (4 each), and the
                 block's CRC-32C (4)
    table        for each block: its position (8), the position of its first term in `names` (4), how many
                 entries are before it (4)
    names        for each block: the length of its first term (1), and that term
    marks        for each entry: the CRC-16/XMODEM of its term (2)
    field        the name of the indexed field, such as `header:trace-id`, in UTF-8
    footer       92 bytes, see `Footer`; includes one CRC-32C of table, names, marks and field, and one of itself

Sizes in parentheses are in bytes, and all integers are big-endian. A term is an indexed value of the record field that
the index covers. An entry is a term with offsets; a term with many offsets has several entries. The marks (short hashes
of the terms) usually rule out a term, or locate it in its block, without reading the block.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from itertools import accumulate, pairwise, repeat, starmap
from operator import add
from typing import NamedTuple, TypeAlias

from fastcrc.crc16 import xmodem as crc16
from fastcrc.crc32 import iscsi as crc32c

from flyq.model.index_fields import MAX_FIELD_TEXT
from flyq.secondary.part import MAX_SPAN, MAX_TERM

MAGIC = b"FQSX"
VERSION = 2
ENTRIES_PER_BLOCK = 256
OFFSETS_PER_ENTRY = 255
OFFSETS_PER_BLOCK = 4_096
"""No further entry is added to a block that has this many offsets."""
_FOOTER = struct.Struct(">4sHHqqiIQQQQIIIIQI")
FOOTER_SIZE = _FOOTER.size
_CRC = struct.Struct(">I")
_COUNT = struct.Struct(">H")
MARK = _COUNT
ROW = struct.Struct(">QII")
"""A row of the table."""
_MAX_BLOCK_BYTES = 2 + ENTRIES_PER_BLOCK * (2 + MAX_TERM) + 4 * (OFFSETS_PER_BLOCK + OFFSETS_PER_ENTRY) + 4

Offsets: TypeAlias = "int | Sequence[int]"
"""The offsets at which records with a term may be found: a single offset, or several in increasing order."""


class Postings(NamedTuple):
    """Sorted terms and the absolute offsets of each. A term may repeat."""

    terms: Sequence[bytes]
    offsets: Sequence[Offsets]


class EncodedBlock(NamedTuple):
    """A block with its checksum, and what the sections `names` and `marks` need of it."""

    data: bytes
    first_term: bytes
    marks: bytes


class Footer(NamedTuple):
    """The footer of an index file that covers [base, next_offset).

    Attributes:
        epoch: The leader epoch of the last offset.
        built_ms: The wall-clock time of the build.
        build_ms: The duration of the build.
        records: The number of records read.
        terms: The number of terms found in those records.
        failures: The number of unreadable records.
        table_crc: The CRC-32C of the table, names, marks and field sections.
    """

    base: int
    next_offset: int
    epoch: int
    built_ms: int
    build_ms: int
    records: int
    terms: int
    failures: int
    blocks: int
    entries: int
    names_size: int
    table_crc: int
    blocks_size: int
    field: bytes

    @property
    def size(self) -> int:
        """The size of the file in bytes."""
        return self.blocks_size + self.tables_size + FOOTER_SIZE

    @property
    def tables_size(self) -> int:
        """The combined size of the table, names, marks and field sections."""
        return self.blocks * ROW.size + self.names_size + self.entries * MARK.size + len(self.field)


def encode_footer(footer: Footer) -> bytes:
    """Encode a footer and its checksum."""
    head = _FOOTER.pack(
        MAGIC,
        VERSION,
        len(footer.field),
        footer.base,
        footer.next_offset,
        footer.epoch,
        min(footer.build_ms, 2**32 - 1),
        footer.built_ms,
        footer.records,
        footer.terms,
        footer.failures,
        footer.blocks,
        footer.entries,
        footer.names_size,
        footer.table_crc,
        footer.blocks_size,
        0,
    )[: -_CRC.size]
    return head + _CRC.pack(crc32c(head))


def decode_footer(tail: memoryview, file_size: int) -> Footer | None:
    """Decode a file's last `FOOTER_SIZE` bytes, or return None if they are invalid.

    These bytes hold only the length of `field`, so the result's `field` is that many zero bytes.
    """
    if len(tail) != FOOTER_SIZE or crc32c(tail[: -_CRC.size]) != _CRC.unpack_from(tail, FOOTER_SIZE - _CRC.size)[0]:
        return None
    magic, version, field_size, base, next_offset, epoch, build_ms, built_ms, *counts = _FOOTER.unpack(tail)
    if magic != MAGIC or version != VERSION or field_size > MAX_FIELD_TEXT:
        return None
    footer = Footer._make((base, next_offset, epoch, built_ms, build_ms, *counts[:-1], bytes(field_size)))
    valid = (
        0 <= base < next_offset <= base + MAX_SPAN
        and footer.size == file_size
        and footer.blocks <= footer.entries <= footer.blocks * ENTRIES_PER_BLOCK
        and (footer.blocks == 0) == (footer.blocks_size == 0)
    )
    return footer if valid else None


def encode_marks(terms: Sequence[bytes]) -> bytes:
    """Return the concatenated CRC-16 of each term."""
    return struct.pack(f">{len(terms)}H", *map(crc16, terms))


def with_checksum(body: bytes) -> bytes:
    """Complete a block."""
    return body + _CRC.pack(crc32c(body))


class Block:
    """A block read from a file. The constructor raises `ValueError` if it is corrupt."""

    def __init__(self, data: memoryview, base: int) -> None:
        end = len(data) - _CRC.size
        if not 2 < end <= _MAX_BLOCK_BYTES or crc32c(data[:end]) != _CRC.unpack_from(data, end)[0]:
            raise ValueError("block checksum mismatch")
        count = _COUNT.unpack_from(data)[0]
        self._base = base
        self._lengths = bytes(data[2 : 2 + count])
        self._counts = bytes(data[2 + count : 2 + 2 * count])
        self._terms_start = 2 + 2 * count
        self._offsets_start = self._terms_start + sum(self._lengths)
        self._data = data
        if self._offsets_start + 4 * sum(self._counts) != end:
            raise ValueError("the column lengths do not match the block size")

    def body(self) -> bytes:
        """Return the block without its checksum."""
        return bytes(self._data[: -_CRC.size])

    def term(self, entry: int) -> bytes:
        """Return the term of an entry."""
        position = self._terms_start + sum(self._lengths[:entry])
        return bytes(self._data[position : position + self._lengths[entry]])

    def offsets(self, entry: int) -> Sequence[int]:
        """Return the absolute offsets of an entry."""
        position = self._offsets_start + 4 * sum(self._counts[:entry])
        return [self._base + offset for offset in struct.unpack_from(f">{self._counts[entry]}I", self._data, position)]

    def postings(self) -> Postings:
        """Decode all entries."""
        data = bytes(self._data[self._terms_start : self._offsets_start])
        bounds = accumulate(self._lengths, initial=0)
        terms = list(map(data.__getitem__, starmap(slice, pairwise(bounds))))
        flat = struct.unpack_from(f">{sum(self._counts)}I", self._data, self._offsets_start)
        offsets = list(map(add, flat, repeat(self._base)))
        if len(offsets) == len(terms):
            return Postings(terms, offsets)
        bounds = accumulate(self._counts, initial=0)
        return Postings(terms, list(map(offsets.__getitem__, starmap(slice, pairwise(bounds)))))
