"""Writes a secondary index file incrementally under a temporary name, and renames it once it is durable.

A term is an indexed value of a record field. The file consists of blocks of terms with their offsets, a table with one
row per block, the first term of each block, a hash of each term, and a footer; see `file_format`.
"""

from __future__ import annotations

import contextlib
from array import array
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple, cast

from fastcrc.crc32 import iscsi as crc32c

from flyq.host.bulk_writes import BulkWriter
from flyq.host.filesystem import File, FileSystem
from flyq.model.limits import KIB
from flyq.secondary.file_format import (
    ENTRIES_PER_BLOCK,
    MARK,
    OFFSETS_PER_BLOCK,
    OFFSETS_PER_ENTRY,
    ROW,
    Footer,
    Offsets,
    Postings,
    encode_block,
    encode_footer,
    encode_marks,
)

TEMPORARY_SUFFIX = ".tmp"
_WRITE_BUFFER_BYTES = 256 * KIB


class PartSummary(NamedTuple):
    """The indexed field, offset range and statistics of the index file to write.

    The file covers the offsets [base, next_offset). `epoch` is the leader epoch of the last offset. `records`, `terms`
    and `failures` count the records read, the terms found in them, and the unreadable records.
    """

    field: str
    base: int
    next_offset: int
    epoch: int
    records: int
    terms: int
    failures: int


def write_index(
    fs: FileSystem,
    path: str,
    summary: PartSummary,
    chunks: Iterable[Postings],
    pace: Callable[[int], None],
    *,
    wall_ms: int,
    elapsed_ms: Callable[[], int],
) -> None:
    """Write an index file atomically and durably. Raises `OSError`; a partly written file is removed.

    `chunks` yields the postings (terms and their offsets) in term order. `pace` is a throttling callback: it receives
    the number of bytes written, and may raise to cancel.
    """
    temporary = path + TEMPORARY_SUFFIX
    fs.unlink(temporary)
    file = fs.open_append(temporary, exclusive=True)
    try:
        writer = _Writer(file, summary, pace)
        for chunk in chunks:
            writer.add(chunk)
        writer.finish(wall_ms, elapsed_ms())
        file.sync()
    except BaseException:
        with contextlib.suppress(OSError):
            fs.unlink(temporary)
        raise
    finally:
        file.close()
    fs.rename(temporary, path)
    fs.sync_dir(path.rpartition("/")[0])


class _Writer:
    def __init__(self, file: File, summary: PartSummary, pace: Callable[[int], None]) -> None:
        self._file = BulkWriter(file)
        self._summary = summary
        self._pace = pace
        self._table = bytearray()
        self._first_terms = bytearray()
        self._term_hashes = bytearray()  # the file format calls these hashes "marks"
        self._terms: list[bytes] = []
        self._offsets: list[Offsets] = []
        self._buffered_blocks: list[bytes] = []
        self._buffered_bytes = 0
        self._position = 0

    def add(self, chunk: Postings) -> None:
        """Buffer a chunk of postings and encode each full group of `ENTRIES_PER_BLOCK` terms."""
        self._terms += chunk.terms
        self._offsets += chunk.offsets
        terms_to_encode = len(self._terms) // ENTRIES_PER_BLOCK * ENTRIES_PER_BLOCK
        for start in range(0, terms_to_encode, ENTRIES_PER_BLOCK):
            self._encode(
                self._terms[start : start + ENTRIES_PER_BLOCK], self._offsets[start : start + ENTRIES_PER_BLOCK]
            )
        del self._terms[:terms_to_encode], self._offsets[:terms_to_encode]

    def _encode(self, terms: Sequence[bytes], offsets: Sequence[Offsets]) -> None:
        """Encode one block if each term has a single offset, and otherwise as many blocks as needed."""
        if set(map(type, offsets)) == {int}:
            self._add_block(terms, b"\x01" * len(terms), cast("Sequence[int]", offsets))
            return
        block_terms: list[bytes] = []
        counts, block_offsets = bytearray(), array("q")
        for term, term_offsets in zip(terms, offsets, strict=True):
            offset_list = (term_offsets,) if isinstance(term_offsets, int) else term_offsets
            for start in range(0, len(offset_list), OFFSETS_PER_ENTRY):
                if len(block_terms) == ENTRIES_PER_BLOCK or len(block_offsets) >= OFFSETS_PER_BLOCK:
                    self._add_block(block_terms, bytes(counts), block_offsets)
                    block_terms, counts, block_offsets = [], bytearray(), array("q")
                entry = offset_list[start : start + OFFSETS_PER_ENTRY]
                block_terms.append(term)
                counts.append(len(entry))
                block_offsets.extend(entry)
        self._add_block(block_terms, bytes(counts), block_offsets)

    def _add_block(self, terms: Sequence[bytes], counts: bytes, offsets: Sequence[int]) -> None:
        self._table += ROW.pack(self._position, len(self._first_terms), len(self._term_hashes) // MARK.size)
        self._first_terms += bytes((len(terms[0]),)) + terms[0]
        self._term_hashes += encode_marks(terms)
        block = encode_block(terms, counts, offsets, self._summary.base)
        self._buffered_blocks.append(block)
        self._buffered_bytes += len(block)
        self._position += len(block)
        if self._buffered_bytes >= _WRITE_BUFFER_BYTES:
            self._flush()
        else:
            self._pace(0)

    def _flush(self) -> None:
        data, self._buffered_blocks, self._buffered_bytes = b"".join(self._buffered_blocks), [], 0
        self._write(data)

    def _write(self, data: bytes) -> None:
        self._file.write(data)
        self._pace(len(data))

    def finish(self, wall_ms: int, build_ms: int) -> None:
        if self._terms:
            self._encode(self._terms, self._offsets)
        self._flush()
        summary, field = self._summary, self._summary.field.encode()
        tables = bytes(self._table) + bytes(self._first_terms) + bytes(self._term_hashes) + field
        footer = Footer(
            summary.base,
            summary.next_offset,
            summary.epoch,
            wall_ms,
            build_ms,
            summary.records,
            summary.terms,
            summary.failures,
            len(self._table) // ROW.size,
            len(self._term_hashes) // MARK.size,
            len(self._first_terms),
            crc32c(tables),
            self._position,
            field,
        )
        self._write(tables + encode_footer(footer))
