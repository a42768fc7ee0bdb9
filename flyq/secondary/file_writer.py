"""Writes an index file incrementally and renames it once it is durable."""

from __future__ import annotations

import contextlib
from array import array
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple, cast

from fastcrc.crc32 import iscsi as crc32c

from flyq.host.filesystem import File, FileSystem
from flyq.model.limits import KIB
from flyq.secondary.file_format import (
    ENTRIES_PER_BLOCK,
    MARK,
    PLACES_PER_BLOCK,
    PLACES_PER_ENTRY,
    ROW,
    Footer,
    Places,
    Postings,
    encode_block,
    encode_footer,
    encode_marks,
)

TEMPORARY = ".tmp"
_AT_ONCE = 256 * KIB


class Span(NamedTuple):
    """The range and statistics of the file to write; see `Footer`."""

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
    span: Span,
    lots: Iterable[Postings],
    pace: Callable[[int], None],
    *,
    wall_ms: int,
    elapsed_ms: Callable[[], int],
) -> None:
    """Write an index file atomically and durably. Raises `OSError`; a partly written file is removed.

    `lots` are chunks of postings in term order. `pace` is called with the bytes written, and may raise.
    """
    temporary = path + TEMPORARY
    fs.unlink(temporary)
    file = fs.open_append(temporary, exclusive=True)
    try:
        writer = _Writer(file, span, pace)
        for lot in lots:
            writer.add(lot)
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
    def __init__(self, file: File, span: Span, pace: Callable[[int], None]) -> None:
        self._file = file
        self._span = span
        self._pace = pace
        self._table = bytearray()
        self._names = bytearray()
        self._marks = bytearray()
        self._terms: list[bytes] = []
        self._places: list[Places] = []
        self._ready: list[bytes] = []
        self._ready_size = 0
        self._position = 0

    def add(self, lot: Postings) -> None:
        """Buffer a chunk of postings and encode each full group of `ENTRIES_PER_BLOCK` terms."""
        self._terms += lot.terms
        self._places += lot.places
        full = len(self._terms) // ENTRIES_PER_BLOCK * ENTRIES_PER_BLOCK
        for start in range(0, full, ENTRIES_PER_BLOCK):
            self._encode(
                self._terms[start : start + ENTRIES_PER_BLOCK], self._places[start : start + ENTRIES_PER_BLOCK]
            )
        del self._terms[:full], self._places[:full]

    def _encode(self, terms: Sequence[bytes], places: Sequence[Places]) -> None:
        """Encode one block if each term has a single offset, and otherwise as many blocks as needed."""
        if set(map(type, places)) == {int}:
            self._seal(terms, b"\x01" * len(terms), cast("Sequence[int]", places))
            return
        some: list[bytes] = []
        counts, flat = bytearray(), array("q")
        for term, known in zip(terms, places, strict=True):
            listed = (known,) if isinstance(known, int) else known
            for start in range(0, len(listed), PLACES_PER_ENTRY):
                if len(some) == ENTRIES_PER_BLOCK or len(flat) >= PLACES_PER_BLOCK:
                    self._seal(some, bytes(counts), flat)
                    some, counts, flat = [], bytearray(), array("q")
                entry = listed[start : start + PLACES_PER_ENTRY]
                some.append(term)
                counts.append(len(entry))
                flat.extend(entry)
        self._seal(some, bytes(counts), flat)

    def _seal(self, terms: Sequence[bytes], counts: bytes, places: Sequence[int]) -> None:
        self._table += ROW.pack(self._position, len(self._names), len(self._marks) // MARK.size)
        self._names += bytes((len(terms[0]),)) + terms[0]
        self._marks += encode_marks(terms)
        block = encode_block(terms, counts, places, self._span.base)
        self._ready.append(block)
        self._ready_size += len(block)
        self._position += len(block)
        if self._ready_size >= _AT_ONCE:
            self._flush()
        else:
            self._pace(0)

    def _flush(self) -> None:
        data, self._ready, self._ready_size = b"".join(self._ready), [], 0
        self._write(data)

    def _write(self, data: bytes) -> None:
        if data and self._file.append([data]) != len(data):
            raise OSError(28, "short write", self._file.path)
        self._pace(len(data))

    def finish(self, wall_ms: int, build_ms: int) -> None:
        if self._terms:
            self._encode(self._terms, self._places)
        self._flush()
        span, field = self._span, self._span.field.encode()
        tables = bytes(self._table) + bytes(self._names) + bytes(self._marks) + field
        footer = Footer(
            span.base,
            span.next_offset,
            span.epoch,
            wall_ms,
            build_ms,
            span.records,
            span.terms,
            span.failures,
            len(self._table) // ROW.size,
            len(self._marks) // MARK.size,
            len(self._names),
            crc32c(tables),
            self._position,
            field,
        )
        self._write(tables + encode_footer(footer))
