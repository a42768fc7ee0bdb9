"""Builds the blocks of a secondary index file from a part in memory, or from other files."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence

from flyq.secondary.block_merge import merge, sorted_bodies
from flyq.secondary.file_format import EncodedBlock, encode_marks, with_checksum
from flyq.secondary.index_file import IndexFile
from flyq.secondary.memory_part import MemoryPart


def blocks_of_part(part: MemoryPart, pace: Callable[[int], None]) -> Iterator[EncodedBlock]:
    """Yield the blocks of a part in memory. The throttling callback `pace` is called with 0 while it is sorted."""
    runs: list[list[bytes]] = []
    for terms, offsets in part.unsorted_runs():
        runs.append([])
        for body in sorted_bodies(terms, offsets, part.base):
            runs[-1].append(body)
            pace(0)
    yield from _merge_bodies([(run, 0) for run in runs])


def merged_blocks(files: Sequence[IndexFile]) -> Iterator[EncodedBlock]:
    """Yield the blocks of the file that replaces `files`, keeping one block of each in memory.

    Raises `IndexDamaged`.
    """
    base = files[0].base
    return _merge_bodies([((block.body() for block in file.blocks()), file.base - base) for file in files])


def _merge_bodies(sources: Iterable[tuple[Iterable[bytes], int]]) -> Iterator[EncodedBlock]:
    for body, terms in merge(sources):
        yield EncodedBlock(with_checksum(body), terms[0], encode_marks(terms))
