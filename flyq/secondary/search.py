"""Looks up records using the index, and scans ranges that are not indexed.

An index consists of parts, in files or in memory, that each cover a range of offsets and return candidate offsets.
Each candidate's record is read and checked, so the result equals a full scan up to the high watermark. A lookup is
limited by matches, response size, bytes read and time; if it stops early, it returns the offset to resume from.

Aborted records are indexed like any others, and dropped here before they count towards a limit (T10).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from itertools import islice

import msgspec

from flyq.host.filesystem import Buffer
from flyq.model.errors import CorruptBatch, OffsetOutOfRange, UnsupportedCodec
from flyq.model.index_fields import IndexField
from flyq.model.limits import MIB
from flyq.model.messages.lookup import Undecoded
from flyq.records.decoding.slices import open_slices
from flyq.records.header import BatchHeader, iter_headers, parse_header
from flyq.records.reader import record_offsets
from flyq.secondary.field_index import AnyPart
from flyq.secondary.fields import UNINDEXED, Extractor
from flyq.secondary.index_file import IndexFile
from flyq.secondary.part import MAX_TERM, IndexDamaged
from flyq.secondary.partition_index import PartitionIndex

DEFAULT_START = -1
"""A value for `Query.start`: begin at the log start offset, or at the high watermark if `newest_first`."""
_CHUNK_BYTES = MIB // 4


class Query(msgspec.Struct, frozen=True):
    """The parameters of a lookup.

    `start` is the inclusive lower offset bound, or the exclusive upper bound if `newest_first`. `max_bytes` limits the
    size of the response's batches, although one batch is always allowed. `max_scan_bytes` limits the bytes read, and
    `limit` the number of matching records. `end` is the offset below which the client may read, such as the last
    stable offset (T7).
    """

    field: IndexField
    value: bytes
    prefix: bool = False
    newest_first: bool = False
    start: int = DEFAULT_START
    limit: int = 100
    max_bytes: int = MIB
    max_scan_bytes: int = 32 * MIB
    end: int = 2**63 - 1
    read_uncommitted: bool = False


class SearchResult(msgspec.Struct):
    """The offsets of the matching records and the distinct batches that contain them, in the requested order.

    `next` is the `start` from which to resume, or -1 if the search is complete. `indexed_to` is the offset below which
    the field is indexed without gaps. `scanned` is the total size of the examined batches, in bytes.
    `undecoded` describes the searched records that have a schema, and could not be decoded.
    """

    offsets: list[int]
    batches: list[Buffer]
    next: int
    high_watermark: int
    log_start_offset: int
    indexed_to: int
    scanned: int
    undecoded: Undecoded = msgspec.field(default_factory=Undecoded)


class _LimitReached(Exception):
    """The search has reached a limit."""


class _RestartSearch(Exception):
    """An index part was discarded, so the search must reload the list of parts."""


def search(
    index: PartitionIndex, query: Query, pace: Callable[[int], None], deadline_passed: Callable[[], bool]
) -> SearchResult:
    """Run a lookup, in a worker thread. `pace` throttles the lookup, and receives the size of each examined batch.

    Raises `CorruptLog`, `LogClosed`, `StorageFailed`, `OSError`, or `NotReady` as `Log.is_aborted` does.
    """
    lookup = _Search(index, query, pace, deadline_passed)
    lookup.run()
    return lookup.found


class _Search:
    def __init__(
        self, index: PartitionIndex, query: Query, pace: Callable[[int], None], deadline_passed: Callable[[], bool]
    ) -> None:
        log = index.log
        self._index = index
        self._log = log
        self._query = query
        self._pace = pace
        self._deadline_passed = deadline_passed
        self._term = query.value[:MAX_TERM]
        self._prefix = query.prefix and len(query.value) <= MAX_TERM
        self._extractor = Extractor([query.field], index.decoder)
        watermark, start = min(log.high_watermark, query.end), log.log_start_offset
        self._low, self._high = start, watermark
        if query.start != DEFAULT_START:
            if query.newest_first:
                self._high = min(watermark, query.start)
            else:
                self._low = max(start, query.start)
        self._initial_range = self._low, self._high
        self._parts = index.parts(query.field.text)
        self._size = 0
        indexed_to = index.indexed_to(query.field.text)
        self.found = SearchResult([], [], DEFAULT_START, watermark, start, min(indexed_to, watermark), 0)

    def run(self) -> None:
        """Store the result in `self.found`. Invariant: [low, high) is the range that remains to be searched."""
        try:
            while self._low < self._high:
                self._check_limits()
                try:
                    if self._query.newest_first:
                        self._backwards()
                    else:
                        self._forwards()
                except _RestartSearch:
                    self._parts = self._index.parts(self._query.field.text)
        except _LimitReached:
            self.found.next = self._high if self._query.newest_first else self._low

    def _check_limits(self) -> None:
        """Raise `_LimitReached` at the scan or time limit, but only after some progress."""
        if (self._low, self._high) == self._initial_range:
            return
        if self.found.scanned >= self._query.max_scan_bytes or self._deadline_passed():
            raise _LimitReached

    # -- oldest first -------------------------------------------------------------------------------------

    def _forwards(self) -> None:
        """Search the next index part, or scan the gap before it."""
        end = self._high
        for part in self._parts:
            if part.next_offset <= self._low:
                continue
            if part.base > self._low:
                end = min(end, part.base)
                break
            result = self._find_candidates(part, self._low, end)
            if result is None:
                end = min(end, part.next_offset)
                break
            part_end, candidates = result
            for number, candidate in enumerate(candidates):
                offset = candidate if number else max(candidate, self._low)
                if offset >= self._low:  # otherwise its batch was already examined
                    self._check_limits()
                    for batch, header in islice(self._read(offset, 1), 1):
                        self._collect_matches(batch, header)
                        self._low = max(self._low, header.next_offset)
            self._low = max(self._low, min(part_end, end))
            return
        self._scan_to(end)

    def _scan_to(self, end: int) -> None:
        while self._low < end:
            self._check_limits()
            before = self._low
            for batch, header in self._read(before, _CHUNK_BYTES):
                if header.base_offset >= end:
                    break
                self._collect_matches(batch, header)
                self._low = max(self._low, header.next_offset)
                self._check_limits()
            if self._low == before:
                self._low = end if self._log.log_start_offset <= before else max(before, self._log.log_start_offset)

    def _read(self, offset: int, size: int) -> Iterator[tuple[memoryview, BatchHeader]]:
        """Yield about `size` bytes of batches, but at least one, starting with the batch that contains `offset`.

        Yields nothing if the log start offset has passed `offset`.
        """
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
        scan_start = self._low
        for part in reversed(self._parts):
            if part.base >= self._high:
                continue
            if part.next_offset < self._high:
                scan_start = max(scan_start, part.next_offset)
                break
            low = max(part.base, self._low)
            result = self._find_candidates(part, low, self._high)
            if result is None:
                scan_start = low
                break
            for candidate in reversed(result[1]):
                offset = max(candidate, low)
                if offset < self._high:
                    self._check_limits()
                    for batch, header in islice(self._read(offset, 1), 1):
                        self._collect_matches(batch, header)
                        self._high = max(min(self._high, header.base_offset), self._low)
            self._high = min(self._high, low)
            return
        self._scan_backwards(scan_start)

    def _scan_backwards(self, scan_start: int) -> None:
        for batch, _ in self._log.backwards(self._high, _CHUNK_BYTES):
            header = parse_header(batch)
            if header.next_offset <= scan_start:
                break
            self._collect_matches(memoryview(batch), header)
            self._high = max(min(self._high, header.base_offset), self._low)
            if self._high <= scan_start:
                return
            self._check_limits()
        self._high = min(self._high, scan_start)

    # -- both directions ----------------------------------------------------------------------------------

    def _find_candidates(self, part: AnyPart, low: int, high: int) -> tuple[int, list[int]] | None:
        """Return a part's end offset (exclusive) and candidate offsets, or None if the log must be scanned instead."""
        try:
            part_end, candidates = self._index.find(part, self._term, prefix=self._prefix, low=low, high=high)
            # `failures` counts the records and batches that the part could not index.
            if candidates is not None and (part.footer if isinstance(part, IndexFile) else part).failures:
                # A batch with too many terms (field values) or an undecoded record has the placeholder `UNINDEXED`.
                # Such batches may contain matches, so they are candidates too.
                unindexed_end, unindexed = self._index.find(part, UNINDEXED, prefix=False, low=low, high=high)
                part_end = min(part_end, unindexed_end)
                candidates = None if unindexed is None else sorted({*candidates, *unindexed})
        except IndexDamaged as error:
            self._index.discard_damaged(self._query.field.text, part, str(error))
            raise _RestartSearch from None
        except OSError:  # for example, out of file descriptors; an index error must not fail the lookup
            return None
        return None if candidates is None else (part_end, list(candidates))

    def _collect_matches(self, batch: memoryview, header: BatchHeader) -> None:
        """Add the batch's matches in [low, high) to the result. Raises `_LimitReached` at a limit."""
        self.found.scanned += header.size
        self._pace(header.size)
        if not self._query.read_uncommitted and self._log.is_aborted(header):
            return
        offsets, undecoded = self._extractor.prepared(partial(self._matching, batch, header))
        try:
            if offsets:
                self._accept(batch, header, offsets)
        except _LimitReached:  # the next search examines the rest of the range
            self._report([(offset, reason) for offset, reason in undecoded if not self._low <= offset < self._high])
            raise
        self._report(undecoded)

    def _report(self, undecoded: list[tuple[int, str]]) -> None:
        total = self.found.undecoded
        if undecoded and not total.records:
            total.offset, total.reason = undecoded[-1 if self._query.newest_first else 0]
        total.records += len(undecoded)

    def _accept(self, batch: memoryview, header: BatchHeader, offsets: list[int]) -> None:
        query, found = self._query, self.found
        if found.batches and self._size + header.size > query.max_bytes:
            raise _LimitReached
        if query.newest_first:
            offsets.reverse()
        accepted = offsets[: query.limit - len(found.offsets)]
        found.batches.append(bytes(batch))  # copied, so that the whole read buffer is not kept alive
        found.offsets += accepted
        self._size += header.size
        if len(found.offsets) == query.limit:
            if query.newest_first:
                self._high = accepted[-1]
            else:
                self._low = accepted[-1] + 1
            if self._low < self._high:
                raise _LimitReached

    def _matching(self, batch: memoryview, header: BatchHeader) -> tuple[list[int], list[tuple[int, str]]]:
        """Return the sorted offsets of the batch's matching records in [low, high), excluding deleted records.

        The second list has the offset and error of each record in that range that could not be decoded.
        """
        if header.record_count == 0:
            return [], []
        value, prefix = self._query.value, self._query.prefix
        low, high = max(self._low, self._log.log_start_offset), self._high
        matching: list[int] = []
        undecoded: list[tuple[int, str]] = []
        # No consumer can read an undecodable batch, so it has no matches.
        with suppress(CorruptBatch, UnsupportedCodec), open_slices(batch, header) as slices:
            for batch_slice in slices:
                offsets = record_offsets(batch_slice.header, batch_slice.columns)
                record_indexes: set[int] = set()
                for (found,) in self._extractor.extract_slice(batch_slice):
                    record_indexes.update(
                        record_index
                        for record_index, term in zip(found.records, found.terms, strict=True)
                        if term == value or (prefix and term.startswith(value))
                    )
                    undecoded += [(offsets[at], reason) for at, reason in found.undecoded if low <= offsets[at] < high]
                matching += [
                    offset
                    for offset in (offsets[record_index] for record_index in sorted(record_indexes))
                    if low <= offset < high
                ]
                limit = self._query.limit
                matching = matching[-limit:] if self._query.newest_first else matching[:limit]
        return matching, undecoded
