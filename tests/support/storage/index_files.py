"""Builds files of a secondary index."""

from __future__ import annotations

import struct
from collections.abc import Sequence

from flyq.secondary.blocks import blocks_of_part
from flyq.secondary.file_format import with_checksum
from flyq.secondary.file_writer import PartSummary, write_index
from flyq.secondary.index_file import IndexFile
from flyq.secondary.memory_part import MemoryPart
from flyq.storage.files.file_cache import FileCache
from tests.support.storage.sim_filesystem import SimFileSystem

PATH = "/x/part.lookup"


def encode_block(terms: Sequence[bytes], counts: bytes, offsets: Sequence[int], base: int) -> bytes:
    """Encode a block independently of FlyQ. `counts` says how many of the `offsets` each term has."""
    head = struct.pack(">H", len(terms)) + bytes(map(len, terms)) + counts
    return with_checksum(head + b"".join(terms) + b"".join(struct.pack(">I", offset - base) for offset in offsets))


def written(part: MemoryPart, fs: SimFileSystem | None = None) -> tuple[SimFileSystem, IndexFile]:
    fs = fs or SimFileSystem(1)
    fs.make_dirs("/x")
    span = PartSummary("key", part.base, part.next_offset, part.epoch, part.records, part.terms, part.failures)
    write_index(fs, PATH, span, blocks_of_part(part, lambda _: None), lambda _: None, wall_ms=5, elapsed_ms=lambda: 7)
    return fs, IndexFile(fs, FileCache(), PATH, "key")


def part_of(batches: list[tuple[int, list[bytes]]], base: int, next_offset: int) -> MemoryPart:
    part = MemoryPart(base)
    for place, terms in batches:
        part.add(terms, place)
    part.advance(next_offset, 3, len(batches), 1)
    return part
