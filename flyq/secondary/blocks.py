"""Builds the blocks of a secondary index file from sorted postings, from a part in memory, or from other files.

The accelerator yields the same terms and offsets as the Python code, but may divide them into other blocks.
"""

from __future__ import annotations

from array import array
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, cast

from flyq.host import accelerator
from flyq.secondary.file_format import (
    ENTRIES_PER_BLOCK,
    OFFSETS_PER_BLOCK,
    OFFSETS_PER_ENTRY,
    EncodedBlock,
    Offsets,
    Postings,
    encode_block,
    encode_marks,
    with_checksum,
)
from flyq.secondary.index_file import IndexFile
from flyq.secondary.memory_part import MemoryPart
from flyq.secondary.merging import merged_postings

if TYPE_CHECKING or accelerator.ENABLED:
    from flyq.secondary import _blocks


def blocks_of_part(part: MemoryPart, pace: Callable[[int], None]) -> Iterator[EncodedBlock]:
    """Yield the blocks of a part in memory. The throttling callback `pace` is called with 0 while it is sorted."""
    if not accelerator.ENABLED:
        yield from encode_blocks(part.chunks(pace), part.base)
        return
    runs: list[list[bytes]] = []
    for terms, offsets in part.unsorted_runs():
        runs.append([])
        for body in _blocks.sorted_bodies(terms, offsets, part.base):
            runs[-1].append(body)
            pace(0)
    yield from _merge_bodies([(run, 0) for run in runs])


def merged_blocks(files: Sequence[IndexFile]) -> Iterator[EncodedBlock]:
    """Yield the blocks of the file that replaces `files`, keeping one block of each in memory.

    Raises `IndexDamaged`.
    """
    base = files[0].base
    if not accelerator.ENABLED:
        return encode_blocks(merged_postings(files), base)
    return _merge_bodies([((block.body() for block in file.blocks()), file.base - base) for file in files])


def _merge_bodies(sources: Iterable[tuple[Iterable[bytes], int]]) -> Iterator[EncodedBlock]:
    for body, first_term, marks in _blocks.merge(sources):
        yield EncodedBlock(with_checksum(body), first_term, marks)


def encode_blocks(chunks: Iterable[Postings], base: int) -> Iterator[EncodedBlock]:
    """Yield the blocks of postings that are in term order, for a file whose first offset is `base`."""
    terms: list[bytes] = []
    offsets: list[Offsets] = []
    for chunk in chunks:
        terms += chunk.terms
        offsets += chunk.offsets
        complete = len(terms) // ENTRIES_PER_BLOCK * ENTRIES_PER_BLOCK
        for start in range(0, complete, ENTRIES_PER_BLOCK):
            group = slice(start, start + ENTRIES_PER_BLOCK)
            yield from _encode_group(terms[group], offsets[group], base)
        del terms[:complete], offsets[:complete]
    if terms:
        yield from _encode_group(terms, offsets, base)


def _encode_group(terms: Sequence[bytes], offsets: Sequence[Offsets], base: int) -> Iterator[EncodedBlock]:
    """Yield one block if each term has a single offset, and otherwise as many blocks as needed."""
    if set(map(type, offsets)) == {int}:
        yield _block(terms, b"\x01" * len(terms), cast("Sequence[int]", offsets), base)
        return
    block_terms: list[bytes] = []
    counts, block_offsets = bytearray(), array("q")
    for term, term_offsets in zip(terms, offsets, strict=True):
        offset_list = (term_offsets,) if isinstance(term_offsets, int) else term_offsets
        for start in range(0, len(offset_list), OFFSETS_PER_ENTRY):
            if len(block_terms) == ENTRIES_PER_BLOCK or len(block_offsets) >= OFFSETS_PER_BLOCK:
                yield _block(block_terms, bytes(counts), block_offsets, base)
                block_terms, counts, block_offsets = [], bytearray(), array("q")
            entry = offset_list[start : start + OFFSETS_PER_ENTRY]
            block_terms.append(term)
            counts.append(len(entry))
            block_offsets.extend(entry)
    yield _block(block_terms, bytes(counts), block_offsets, base)


def _block(terms: Sequence[bytes], counts: bytes, offsets: Sequence[int], base: int) -> EncodedBlock:
    return EncodedBlock(encode_block(terms, counts, offsets, base), terms[0], encode_marks(terms))
