"""Writes a secondary index file incrementally under a temporary name, and renames it once it is durable.

A term is an indexed value of a record field. The file consists of blocks of terms with their offsets, a table with one
row per block, the first term of each block, a hash of each term, and a footer; see `file_format`.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable
from typing import NamedTuple

from fastcrc.crc32 import iscsi as crc32c

from flyq.host.bulk_writes import BulkWriter
from flyq.host.filesystem import File, FileSystem
from flyq.model.limits import KIB
from flyq.secondary.file_format import MARK, ROW, EncodedBlock, Footer, encode_footer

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
    blocks: Iterable[EncodedBlock],
    pace: Callable[[int], None],
    *,
    wall_ms: int,
    elapsed_ms: Callable[[], int],
) -> None:
    """Write an index file atomically and durably. Raises `OSError`; a partly written file is removed.

    `blocks` are in term order. `pace` is a throttling callback: it receives the number of bytes written, and may raise
    to cancel.
    """
    temporary = path + TEMPORARY_SUFFIX
    fs.unlink(temporary)
    file = fs.open_append(temporary, exclusive=True)
    try:
        writer = _Writer(file, summary, pace)
        for block in blocks:
            writer.add(block)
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
        self._buffered_blocks: list[bytes] = []
        self._buffered_bytes = 0
        self._position = 0

    def add(self, block: EncodedBlock) -> None:
        self._table += ROW.pack(self._position, len(self._first_terms), len(self._term_hashes) // MARK.size)
        self._first_terms += bytes((len(block.first_term),)) + block.first_term
        self._term_hashes += block.marks
        self._buffered_blocks.append(block.data)
        self._buffered_bytes += len(block.data)
        self._position += len(block.data)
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
