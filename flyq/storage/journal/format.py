"""Encodes and decodes the append journal. No I/O; see docs/reference/file-formats.md for the layout."""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from fastcrc.crc32 import iscsi as crc32c

from flyq.host.filesystem import Buffer
from flyq.model.ids import PartitionId
from flyq.storage.files.log_types import JournalEntry

BLOCK = 4096
"""Groups share no block, so that a torn write cannot damage an earlier group."""
NONCE_BYTES = 16
"""Each group starts with the file's random nonce, so that a record's contents cannot pass for a group."""
_KIND = b"FQAJ"
_HEADER = struct.Struct(">4s16sQ")
_CRC = struct.Struct(">I")
_GROUP = struct.Struct(">16sQQI")
_ENTRY = struct.Struct(">qiqqqQI")
GROUP_OVERHEAD = _GROUP.size + _CRC.size
ENTRY_OVERHEAD = _ENTRY.size


class Contents(NamedTuple):
    """The entries to replay, oldest first. If others may be lost, `damage` says why."""

    entries: list[JournalEntry]
    damage: str = ""


def encode_header(nonce: bytes, size: int) -> bytes:
    """Return the first block of a journal of `size` bytes. The last block is a copy."""
    return _seal(_HEADER.pack(_KIND, nonce, size))


def encode_group(nonce: bytes, number: int, needed_from: int, entries: Iterable[JournalEntry]) -> bytes:
    """Return a group as whole blocks. `needed_from` is the number of the oldest group that a replay needs."""
    parts: list[Buffer] = []
    for entry in entries:
        fields = _ENTRY.pack(
            *entry.partition, entry.created_ms, entry.generation, entry.segment, entry.position, len(entry.data)
        )
        parts += fields, entry.data
    body = b"".join(parts)
    return _seal(_GROUP.pack(nonce, number, needed_from, len(body)) + body)


def decode_journal(data: Buffer) -> Contents:
    """Return the needed entries of a whole file, and whether a crash can explain what is missing (S13)."""
    view = memoryview(data)
    header = next((block for block in (view[:BLOCK], view[-BLOCK:]) if _is_sealed(block, _HEADER.size)), None)
    if header is None or header[: len(_KIND)] != _KIND:
        return Contents([], "has no valid header")
    _, nonce, size = _HEADER.unpack_from(header)
    groups = {number: (needed_from, body) for number, needed_from, body in _groups(view, nonce)}
    if not groups:
        return Contents([], "has no valid group")
    newest = max(groups)
    needed_from = groups[newest][0]
    found = sorted(number for number in groups if number >= needed_from)
    entries = [entry for number in found for entry in _entries(groups[number][1])]
    if len(view) != size:
        return Contents(entries, f"has {len(view)} bytes instead of {size}")
    after_torn = nonce + ((newest + 2) % 2**64).to_bytes(8)  # written only once the group before it was durable
    if any(view[position:][: len(after_torn)] == after_torn for position in range(0, size, BLOCK)):
        return Contents(entries, f"has several invalid groups after group {newest}")
    missing = newest + 1 - needed_from - len(found)
    return Contents(entries, f"lacks {missing} of the groups {needed_from} to {newest}" if missing else "")


def _groups(view: memoryview, nonce: bytes) -> Iterator[tuple[int, int, memoryview]]:
    for position in range(BLOCK, len(view) - _GROUP.size, BLOCK):
        found, number, needed_from, length = _GROUP.unpack_from(view, position)
        if found == nonce and _is_sealed(view[position:], _GROUP.size + length):
            yield number, needed_from, view[position + _GROUP.size :][:length]


def _entries(body: memoryview) -> Iterator[JournalEntry]:
    while len(body) >= _ENTRY.size:
        topic_id, partition, created_ms, generation, segment, position, length = _ENTRY.unpack_from(body)
        data, body = bytearray(body[_ENTRY.size :][:length]), body[_ENTRY.size + length :]
        yield JournalEntry(PartitionId(topic_id, partition), generation, segment, position, data, created_ms)


def _seal(data: bytes) -> bytes:
    return b"".join((data, _CRC.pack(crc32c(data)), bytes(-(len(data) + _CRC.size) % BLOCK)))


def _is_sealed(view: memoryview, length: int) -> bool:
    return view[length : length + _CRC.size] == _CRC.pack(crc32c(view[:length]))
