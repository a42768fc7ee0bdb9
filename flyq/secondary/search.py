"""Looks up records using the index, and scans ranges that are not indexed.

Each candidate is verified against the record, so the result equals a full scan up to the high watermark. A lookup is
limited by matches, response size, bytes read and time; if it stops early, it returns the offset to resume from.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import islice

import msgspec

from flyq.host.filesystem import Buffer
from flyq.model.errors import CorruptBatch, OffsetOutOfRange, UnsupportedCodec
from flyq.model.index_fields import IndexField
from flyq.model.limits import MIB
from flyq.records.header import BatchHeader, iter_headers, parse_header
from flyq.records.reader import record_offsets
from flyq.records.slices import open_slices
from flyq.secondary.field_index import AnyPiece
from flyq.secondary.fields import UNINDEXED, Extractor
from flyq.secondary.index_file import IndexFile
from flyq.secondary.part import MAX_TERM, IndexDamaged
from flyq.secondary.partition_index import PartitionIndex

EDGE = -1
"""A value for `Query.start`: begin at the log start offset, or at the high watermark if `newest_first`."""
_CHUNK = MIB // 4


class Query(msgspec.Struct, frozen=True):
    """The parameters of a lookup.

    `start` is the inclusive lower offset bound, or the exclusive upper bound if `newest_first`. `max_bytes` limits the
    size of the response's batches, although one batch is always allowed. `max_scan_bytes` limits the bytes read.
    """

    field: IndexField
    value: bytes
    prefix: bool = False
    newest_first: bool = False
    start: int = EDGE
    limit: int = 100
    max_bytes: int = MIB
    max_scan_bytes: int = 32 * MIB


class Found(msgspec.Struct):
    """The offsets of the matching records and the distinct batches that contain them, in the requested order.

    `next` is the `start` from which to resume, or -1 if the search is complete.
    """

    offsets: list[int]
    batches: list[Buffer]
    next: int
    high_watermark: int
    log_start_offset: int
    indexed_to: int
    scanned: int


class _Stop(Exception):
    """The search has reached a limit."""


class _RestartSearch(Exception):
    """An index part was discarded, so the search must reload the list of parts."""


def search(index: PartitionIndex, query: Query, pause: Callable[[int], None], is_late: Callable[[], bool]) -> Found:
    """Run a lookup, in a worker thread. `pause` is called with the size of each batch that is examined.

    Raises `CorruptLog`, `LogClosed`, `StorageFailed`, `OSError`.
    """
    walk = _Search(index, query, pause, is_late)
    walk.run()
    return walk.found


class _Search:
    def __init__(
        self, index: PartitionIndex, query: Query, pause: Callable[[int], None], is_late: Callable[[], bool]
    ) -> None:
        log = index.log
        self._index = index
        self._log = log
        self._query = query
        self._pause = pause
        self._is_late = is_late
        self._term = query.value[:MAX_TERM]
        self._prefix = query.prefix and len(query.value) <= MAX_TERM
        self._extractor = Extractor([query.field])
        watermark, start = log.high_watermark, log.log_start_offset
        self._low, self._high = start, watermark
        if query.start != EDGE:
            if query.newest_first:
                self._high = min(watermark, query.start)
            else:
                self._low = max(start, query.start)
        self._began = self._low, self._high
        self._pieces = index.pieces(query.field.text)
        self._size = 0
        indexed_to = index.indexed_to(query.field.text)
        self.found = Found([], [], EDGE, watermark, start, min(indexed_to, watermark), 0)

    def run(self) -> None:
        """Fill `found`. Invariant: [low, high) is the range that remains to be searched."""
        try:
            while self._low < self._high:
                self._check()
                try:
                    if self._query.newest_first:
                        self._backwards()
                    else:
                        self._forwards()
                except _RestartSearch:
                    self._pieces = self._index.pieces(self._query.field.text)
        except _Stop:
            self.found.next = self._high if self._query.newest_first else self._low

    def _check(self) -> None:
        """Raise `_Stop` at the scan or time limit, but only after some progress."""
        if (self._low, self._high) == self._began:
            return
        if self.found.scanned >= self._query.max_scan_bytes or self._is_late():
            raise _Stop

    # -- oldest first -------------------------------------------------------------------------------------

    def _forwards(self) -> None:
        """Search the next index part, or scan the gap before it."""
        end = self._high
        for piece in self._pieces:
            if piece.next_offset <= self._low:
                continue
            if piece.base > self._low:
                end = min(end, piece.base)
                break
            places = self._places(piece, self._low, end)
            if places is None:
                end = min(end, piece.next_offset)
                break
            covered, hits = places
            for number, place in enumerate(hits):
                at = place if number else max(place, self._low)
                if at >= self._low:  # otherwise its batch was already examined
                    self._check()
                    for batch, header in islice(self._read(at, 1), 1):
                        self._look(batch, header)
                        self._low = max(self._low, header.next_offset)
            self._low = max(self._low, min(covered, end))
            return
        self._scan_to(end)

    def _scan_to(self, end: int) -> None:
        while self._low < end:
            self._check()
            before = self._low
            for batch, header in self._read(before, _CHUNK):
                if header.base_offset >= end:
                    break
                self._look(batch, header)
                self._low = max(self._low, header.next_offset)
                self._check()
            if self._low == before:
                self._low = end if self._log.log_start_offset <= before else max(before, self._log.log_start_offset)

    def _read(self, offset: int, size: int) -> Iterator[tuple[memoryview, BatchHeader]]:
        """Yield batches from the one that contains `offset`, or nothing if the log start offset has passed it."""
        try:
            read = self._log.read(offset, size, self.found.high_watermark)
        except OffsetOutOfRange:
            if offset >= self._log.log_start_offset:
                raise
            return
        data = memoryview(read.data if read is not None else b"")
        for position, header in iter_headers(data):
            yield data[position : position + header.size], header

    # -- newest first -------------------------------------------------------------------------------------

    def _backwards(self) -> None:
        down = self._low
        for piece in reversed(self._pieces):
            if piece.base >= self._high:
                continue
            if piece.next_offset < self._high:
                down = max(down, piece.next_offset)
                break
            low = max(piece.base, self._low)
            places = self._places(piece, low, self._high)
            if places is None:
                down = low
                break
            for place in reversed(places[1]):
                at = max(place, low)
                if at < self._high:
                    self._check()
                    for batch, header in islice(self._read(at, 1), 1):
                        self._look(batch, header)
                        self._high = max(min(self._high, header.base_offset), self._low)
            self._high = min(self._high, low)
            return
        self._scan_down(down)

    def _scan_down(self, down: int) -> None:
        for batch, _ in self._log.backwards(self._high, _CHUNK):
            header = parse_header(batch)
            if header.next_offset <= down:
                break
            self._look(memoryview(batch), header)
            self._high = max(min(self._high, header.base_offset), self._low)
            if self._high <= down:
                return
            self._check()
        self._high = min(self._high, down)

    # -- both ---------------------------------------------------------------------------------------------

    def _places(self, piece: AnyPiece, low: int, high: int) -> tuple[int, list[int]] | None:
        """Return a part's next offset and its candidate offsets, or None if the log must be scanned instead."""
        try:
            covered, places = self._index.find(piece, self._term, prefix=self._prefix, low=low, high=high)
            if places is not None and (piece.footer if isinstance(piece, IndexFile) else piece).failures:
                also_covered, unindexed = self._index.find(piece, UNINDEXED, prefix=False, low=low, high=high)
                covered = min(covered, also_covered)
                places = None if unindexed is None else sorted({*places, *unindexed})
        except IndexDamaged as error:
            self._index.damaged(self._query.field.text, piece, str(error))
            raise _RestartSearch from None
        except OSError:  # for example, out of file descriptors; an index error must not fail the lookup
            return None
        return None if places is None else (covered, list(places))

    def _look(self, batch: memoryview, header: BatchHeader) -> None:
        """Add the batch's matches in [low, high) to the result. Raises `_Stop` at a limit."""
        self.found.scanned += header.size
        self._pause(header.size)
        offsets = self._matching(batch, header)
        if not offsets:
            return
        query, found = self._query, self.found
        if found.batches and self._size + header.size > query.max_bytes:
            raise _Stop
        if query.newest_first:
            offsets.reverse()
        taken = offsets[: query.limit - len(found.offsets)]
        found.batches.append(bytes(batch))  # copied, so that the whole read buffer is not kept alive
        found.offsets += taken
        self._size += header.size
        if len(found.offsets) == query.limit:
            if query.newest_first:
                self._high = taken[-1]
            else:
                self._low = taken[-1] + 1
            if self._low < self._high:
                raise _Stop

    def _matching(self, batch: memoryview, header: BatchHeader) -> list[int]:
        """Return the sorted offsets of the batch's matching records in [low, high), excluding deleted ones."""
        if header.record_count == 0:
            return []
        value, prefix = self._query.value, self._query.prefix
        low, high = max(self._low, self._log.log_start_offset), self._high
        matching: list[int] = []
        # No consumer can read an undecodable batch, so it has no matches.
        with suppress(CorruptBatch, UnsupportedCodec), open_slices(batch, header) as slices:
            for part in slices:
                places = {
                    at
                    for (found,) in self._extractor.of_slice(part)
                    for at, term in zip(found.records, found.terms, strict=True)
                    if term == value or (prefix and term.startswith(value))
                }
                offsets = record_offsets(part.header, part.columns)
                matching += [offset for offset in (offsets[at] for at in sorted(places)) if low <= offset < high]
                limit = self._query.limit
                matching = matching[-limit:] if self._query.newest_first else matching[:limit]
        return matching
