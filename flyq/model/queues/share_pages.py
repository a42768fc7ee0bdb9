"""The stored form of a share group's parked records (Q15).

A page's `data` is a header and three columns, in order of due time: the due times, the offsets, and twice the delivery
counts plus `unanswered`. Each column has a fixed width, so a page is searched without decoding its records.
"""

from __future__ import annotations

import struct
import sys
from array import array
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from functools import cached_property
from itertools import compress, pairwise

from msgspec.structs import replace

from flyq.model.errors import InvalidRequest
from flyq.model.messages.offset import ParkedPage
from flyq.model.queues.share_runs import MAX_DELIVERY_COUNT, Run

_HEADER = struct.Struct("<QQQH3B")
"""`since_ms`, the bases of the due times and of the offsets, the number of records, and the width of each column."""
_TYPE_CODES = {1: "B", 2: "H", 4: "I", 8: "Q"}
_UNATTEMPTED, _ATTEMPTED = bytes(n < 2 for n in range(256)), bytes(n >= 2 for n in range(256))
"""Tables that translate the bytes of the last column to flags."""


def encode_page(number: int, runs: Sequence[Run], since_ms: int) -> ParkedPage:
    """Build a page from available records that have all been waiting since `since_ms` or longer."""
    base_ms, base_offset = min(run.due_ms for run in runs), min(run.first for run in runs)
    rows = sorted(
        (run.due_ms - base_ms, offset - base_offset, 2 * run.count + run.unanswered)
        for run in runs
        for offset in range(run.first, run.end)
    )
    widths, body = [], b""
    for column in zip(*rows, strict=True):
        widths.append(width := next(width for width in _TYPE_CODES if max(column) < 256**width))
        body += struct.pack(f"<{len(rows)}{_TYPE_CODES[width]}", *column)
    return ParkedPage(number, data=_HEADER.pack(since_ms, base_ms, base_offset, len(rows), *widths) + body)


class PageReader:
    """The records that remain in `page`, which is updated as they leave. Raises `InvalidRequest`.

    Attributes:
        capacity: The number of records that the page began with.
    """

    def __init__(self, page: ParkedPage) -> None:
        header: Sequence[int] = _HEADER.unpack_from(page.data.ljust(_HEADER.size))
        self.since_ms, self._base_ms, self._base_offset, self.capacity, *widths = header
        if not _TYPE_CODES.keys() >= set(widths) or len(page.data) != _HEADER.size + self.capacity * sum(widths):
            raise InvalidRequest("a page of parked records does not match its header")
        columns, position = [array(_TYPE_CODES[width]) for width in widths], _HEADER.size
        for column in columns:
            column.frombytes(page.data[position : (position := position + self.capacity * column.itemsize)])
            if sys.byteorder == "big":
                column.byteswap()
        self._times, self._offsets, self._counts = columns
        self.page = page
        self._rows: Sequence[int] = range(page.taken, self.capacity)
        self._first: int | None = None
        if page.start or page.end is not None:
            self._apply_bounds()

    def validate(self) -> None:
        """Check every record of a page that a client sent."""
        if self.page.taken >= self.capacity or any(a > b for a, b in pairwise(self._times)):
            raise InvalidRequest("a page of parked records is empty, or not in order of due time")
        if max(self.since_ms, self._base_ms + self._times[-1]) >= 2**63 or max(self._counts) // 2 > MAX_DELIVERY_COUNT:
            raise InvalidRequest("a page of parked records has a value out of range")

    def __len__(self) -> int:
        return len(self._rows)

    @property
    def due_ms(self) -> int:
        """The earliest due time. The page must not be empty."""
        return self._base_ms + self._times[self._rows[0]]

    @property
    def first(self) -> int:
        """The lowest offset. The page must not be empty."""
        if self._first is None:
            self._first = self._base_offset + min(self._relative_offsets())
        return self._first

    @cached_property
    def end(self) -> int:
        """An offset above all records that the page began with."""
        return self._base_offset + max(self._offsets) + 1

    def offsets(self) -> list[int]:
        base = self._base_offset
        return [base + offset for offset in self._relative_offsets()]

    def _relative_offsets(self) -> Sequence[int]:
        rows, offsets = self._rows, self._offsets
        return offsets[rows.start :] if isinstance(rows, range) else [offsets[row] for row in rows]

    def count_due(self, wall_ms: int) -> int:
        return bisect_right(self._rows, wall_ms - self._base_ms, key=self._times.__getitem__)

    def split(self, wall_ms: int) -> tuple[Sequence[int], Sequence[int]]:
        """Return the rows of the records that are scheduled (see `Run.is_scheduled`), and those of the others."""
        rows, due, counts = self._rows, self.count_due(wall_ms), self._counts
        # Most pages hold only one kind, which the column's bytes show without a loop.
        if not (data := counts.tobytes()).strip(b"\0"):
            return rows[due:], rows[:due]
        if 0 not in data and 1 not in data:
            return (), rows
        later = rows[due:]
        if counts.itemsize == 1 and isinstance(later, range):
            data = data[later.start :]
        else:
            data = bytes([min(counts[row], 2) for row in later])
        scheduled, others = (compress(later, data.translate(table)) for table in (_UNATTEMPTED, _ATTEMPTED))
        return [*scheduled], [*rows[:due], *others]

    def lowest_offset(self, rows: Sequence[int], limit: int) -> int:
        """Return the lowest offset in some rows, or `limit` if that is lower."""
        if not rows or limit <= self._base_offset:
            return limit
        return min(limit, self._base_offset + min(map(self._offsets.__getitem__, rows)))

    def run_of(self, offset: int) -> Run | None:
        """Return a record, or None if it is not in this page."""
        relative = offset - self._base_offset
        if relative < 0 or relative not in self._offsets or (row := self._offsets.index(relative)) not in self._rows:
            return None
        return next(self.runs_at([row]))

    def runs_at(self, rows: Sequence[int]) -> Iterator[Run]:
        """Yield the records in some rows, as one run each."""
        for row in rows:
            offset, (count, unanswered) = self._base_offset + self._offsets[row], divmod(self._counts[row], 2)
            yield Run(offset, offset + 1, count, due_ms=self._base_ms + self._times[row], unanswered=bool(unanswered))

    def take(self, count: int) -> list[Run]:
        """Remove and return the first `count` records, which must exist."""
        runs = list(self.runs_at(self._rows[:count]))
        self.page, self._rows = replace(self.page, taken=self._rows[count - 1] + 1), self._rows[count:]
        if any(run.first == self._first for run in runs):
            self._first = None
        return runs

    def trim(self, start: int) -> None:
        """Remove the records below `start`."""
        if self and self.first < start:
            self.page = replace(self.page, start=start)
            self._apply_bounds()

    def truncate(self, end: int) -> None:
        """Remove the records from `end` on."""
        if self and self._base_offset + max(self._relative_offsets()) >= end:
            self.page = replace(self.page, end=end)
            self._apply_bounds()

    def _apply_bounds(self) -> None:
        page, offsets = self.page, self._offsets
        low, high = page.start - self._base_offset, 2**64 if page.end is None else page.end - self._base_offset
        self._rows, self._first = array("H", [row for row in self._rows if low <= offsets[row] < high]), None


def read_pages(pages: Sequence[ParkedPage], end: int | None = None) -> list[PageReader]:
    """Open the pages without their records from `end` on, and omit those that are then empty."""
    readers = [PageReader(page) for page in pages]
    if end is not None:
        for reader in readers:
            reader.truncate(end)
    return [reader for reader in readers if reader]
