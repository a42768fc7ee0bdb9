"""The index file format. All integers are little-endian.

An offset entry is a u32 relative offset and a u32 position. A time entry is an i64 timestamp and a u32 relative offset;
no earlier batch in the segment has a larger max_timestamp. In both indexes, both fields strictly increase.

A sealed (no longer active) segment's index ends with a 128-byte footer that holds checksums of the entries and itself.

An active segment's index is a journal of blocks, each ending in a check entry. A check entry has the relative offset
0xFFFFFFFF or the timestamp -1, and a running CRC-32C that is seeded with the base offset. Data after the last valid
check entry is ignored. A block's checksum in the offset journal also covers the time journal's current checksum, which
keeps the two consistent although neither is synced. Stale, misaligned, torn and overlong indexes are thus detected.
"""

from __future__ import annotations

import struct
from array import array
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from fastcrc.crc32 import iscsi as crc32c

from flyq.host.filesystem import Buffer

OFFSET_ENTRY = struct.Struct("<II")
TIME_ENTRY = struct.Struct("<qI")
MAX_RELATIVE = 0xFFFFFFFE
"""Larger relative offsets get no entry; a reader scans forward to them."""
_CHECK_RELATIVE = 0xFFFFFFFF
_CHECK_TIMESTAMP = -1

_FOOTER = struct.Struct("<8sqqqqII64s8xII")
FOOTER_SIZE = _FOOTER.size
assert FOOTER_SIZE == 128
_SEED = struct.Struct("<8sq")


class IndexKind(NamedTuple):
    """The file format of either the offset index or the time index."""

    magic: bytes
    suffix: str
    entry: struct.Struct
    check_marker: int
    """The value of an entry's first field that marks it as a check entry."""

    def check_entry(self, crc: int) -> bytes:
        """The check entry that holds `crc`."""
        return self.entry.pack(self.check_marker, crc)


OFFSETS = IndexKind(b"FlyQoix1", ".index", OFFSET_ENTRY, _CHECK_RELATIVE)
TIMES = IndexKind(b"FlyQtix1", ".timeindex", TIME_ENTRY, _CHECK_TIMESTAMP)


class Footer(NamedTuple):
    """The footer of a sealed index.

    It holds the segment's offsets [base_offset, next_offset), log file size and largest timestamp, the number and
    checksum of the entries, and the tag (name and parameters) of the strategy that chose the entries.
    """

    base_offset: int
    next_offset: int
    log_size: int
    max_timestamp: int
    entries: int
    entries_crc: int
    tag: str


def encode_entries(entry: struct.Struct, firsts: Iterable[int], seconds: Iterable[int]) -> bytes:
    """Encode entries from their two fields."""
    encoded = bytearray()
    for first, second in zip(firsts, seconds, strict=True):  # a loop lets other threads run, unlike `join` and `map`
        encoded += entry.pack(first, second)
    return bytes(encoded)


def decode_entries(entry: struct.Struct, data: Buffer) -> tuple[array[int], array[int]] | None:
    """Return the entries' first and second fields, or None unless both strictly increase."""
    firsts, seconds = array(entry.format[1]), array(entry.format[2])
    for first, second in entry.iter_unpack(data):
        if firsts and (first <= firsts[-1] or second <= seconds[-1]):
            return None
        firsts.append(first)
        seconds.append(second)
    return firsts, seconds


def encode_sealed(kind: IndexKind, entries: bytes, footer: Footer) -> bytes:
    """Encode a sealed index file. The entry count and checksum are computed here, not taken from `footer`."""
    head = (
        kind.magic, footer.base_offset, footer.next_offset, footer.log_size, footer.max_timestamp,
        len(entries) // kind.entry.size, crc32c(entries), footer.tag.encode("ascii", "replace"),
    )  # fmt: skip
    without_crc = _FOOTER.pack(*head, 0, 0)[:-4]
    return entries + without_crc + crc32c(without_crc).to_bytes(4, "little")


def decode_footer(kind: IndexKind, tail: Buffer, file_size: int) -> Footer | None:
    """Decode the last 128 bytes of a file. Return None if they are invalid or do not match `file_size`."""
    if len(tail) != FOOTER_SIZE:
        return None
    magic, base, next_offset, log_size, max_timestamp, count, entries_crc, tag, _, crc = _FOOTER.unpack(tail)
    if magic != kind.magic or crc32c(memoryview(tail)[:-4]) != crc:
        return None
    if count * kind.entry.size + FOOTER_SIZE != file_size or not tag.isascii():
        return None
    return Footer(base, next_offset, log_size, max_timestamp, count, entries_crc, tag.rstrip(b"\0").decode("ascii"))


def decode_sealed(kind: IndexKind, data: Buffer) -> tuple[Footer, memoryview] | None:
    """Return the footer and entries of a sealed index file, or None if it fails verification."""
    view = memoryview(data)
    footer = decode_footer(kind, view[-FOOTER_SIZE:], len(view)) if len(view) >= FOOTER_SIZE else None
    if footer is None:
        return None
    entries = view[: len(view) - FOOTER_SIZE]
    return (footer, entries) if crc32c(entries) == footer.entries_crc else None


def journal_seed(kind: IndexKind, base_offset: int, tag: str) -> int:
    """Return a journal's initial checksum, which ties it to one segment, index kind and strategy."""
    return crc32c(_SEED.pack(kind.magic, base_offset) + tag.encode("ascii", "replace"))


class Journal(NamedTuple):
    """The valid prefix of a journal file.

    Attributes:
        entries: The index entries, without check entries.
        valid_bytes: The length of the prefix in bytes.
        crcs: The running checksum before the first block and after each block.
        counts: The cumulative number of entries before the first block and after each block.
        time_blocks: For the offset journal, the number of time journal blocks that preceded its last block. It is an
            index into the `time_crcs` argument of `decode_journal`.
    """

    entries: bytes
    valid_bytes: int
    crcs: list[int]
    counts: list[int]
    time_blocks: int


def encode_block(kind: IndexKind, entries: bytes, crc: int, link: int = 0) -> tuple[bytes, int]:
    """Return the block to append and the new running checksum.

    For a block of the offset journal, `link` is the time journal's running checksum.
    """
    crc = crc32c(link.to_bytes(4, "little"), crc32c(entries, crc))
    return entries + kind.check_entry(crc), crc


def decode_journal(kind: IndexKind, data: Buffer, seed: int, time_crcs: Sequence[int] = (0,)) -> Journal:
    """Decode a journal up to its last valid check entry.

    For the offset journal, `time_crcs` are the time journal's successive checksums. Each block must have been encoded
    with the same checksum from `time_crcs` as the previous block, or with a later one.
    """
    width, first = kind.entry.size, _first_field(kind)
    view = memoryview(data)
    entries = bytearray()
    crcs, counts = [seed], [0]
    block, time_blocks = 0, 0
    for position in range(0, len(view) - width + 1, width):
        if first.unpack_from(view, position)[0] != kind.check_marker:
            continue
        stored, entries_crc = kind.entry.unpack_from(view, position)[1], crc32c(view[block:position], crcs[-1])
        candidates = range(time_blocks, len(time_crcs))
        found = next((n for n in candidates if crc32c(time_crcs[n].to_bytes(4, "little"), entries_crc) == stored), None)
        if found is None:
            break
        time_blocks = found
        entries += view[block:position]
        crcs.append(stored)
        counts.append(len(entries) // width)
        block = position + width
    return Journal(bytes(entries), block, crcs, counts, time_blocks)


def _first_field(kind: IndexKind) -> struct.Struct:
    return struct.Struct("<I") if kind is OFFSETS else struct.Struct("<q")
