"""The remote log of a tiered partition: which objects in the store hold which offsets. Immutable, and without I/O."""

from __future__ import annotations

import re
import struct
from bisect import bisect_right
from collections.abc import Iterable, Iterator
from operator import attrgetter, itemgetter
from typing import NamedTuple, TypeAlias

import msgspec
from msgspec.structs import replace

ROWS_PER_PAGE = 256
_ROW = struct.Struct(">qqqqIIQ")
ROW_BYTES = _ROW.size
_OBJECT_NAME = re.compile(r"([0-9]{20})-([0-9]{20})-([0-9a-f]{16})")

Epochs: TypeAlias = tuple[tuple[int, int], ...]
"""Increasing pairs of a leader epoch and its first offset, as in a log's epoch cache."""
Unmarked: TypeAlias = tuple[tuple[int, int, bool], ...]
"""The producer id, producer epoch and outcome (true for a commit) of transactions whose markers are not uploaded."""


class RemoteObject(NamedTuple):
    """The row of the object that holds the offsets from `base` up to `end`, which is exclusive.

    Its first batch begins below `base` if a deletion had moved the log start into that batch.
    """

    base: int
    end: int
    max_timestamp: int
    uploaded_ms: int
    size: int
    """The bytes of its batches."""
    index_size: int
    """The bytes of its index."""
    token: int
    """The random part of its name (U5)."""

    @property
    def missing(self) -> bool:
        """Whether a forced recovery lost the rows of these offsets, so that their objects are unknown."""
        return not self.size

    def newest_ms(self, latest_ms: int) -> int:
        """U7: return the time from which its age counts. That is the upload while a timestamp exceeds `latest_ms`."""
        return self.max_timestamp if 0 <= self.max_timestamp <= latest_ms else self.uploaded_ms


def cluster_prefix(cluster_id: str) -> str:
    """Return the first part of the names of a cluster's objects. Clusters that share it have other random parts."""
    return re.sub(r"[^A-Za-z0-9_-]", "_", cluster_id)


def object_name(prefix: str, row: RemoteObject) -> str:
    """Return an object's name in the store."""
    return f"{prefix}/{row.base:020d}-{row.end:020d}-{row.token:016x}"


def named_object(prefix: str, name: str) -> RemoteObject | None:
    """Return a row with only the offsets and token of a name, or None unless `object_name` gives it under `prefix`."""
    directory, _, last = name.rpartition("/")
    match = _OBJECT_NAME.fullmatch(last) if directory == prefix else None
    return RemoteObject(int(match[1]), int(match[2]), -1, 0, 0, 0, int(match[3], 16)) if match else None


def object_end(prefix: str, name: str) -> int | None:
    """Return the end offset of the `named_object`."""
    return None if (row := named_object(prefix, name)) is None else row.end


class Page(msgspec.Struct, frozen=True, gc=False):
    """Up to `ROWS_PER_PAGE` consecutive packed rows, with the totals that let a search skip them."""

    packed: bytes
    end: int
    size: int
    max_timestamp: int
    has_missing: bool

    @classmethod
    def of(cls, packed: bytes) -> Page:
        """Return the page of at least one packed row."""
        _, ends, timestamps, _, sizes, _, _ = zip(*_ROW.iter_unpack(packed), strict=True)
        return cls(packed, ends[-1], sum(sizes), max(timestamps), not all(sizes))

    def __len__(self) -> int:
        return len(self.packed) // ROW_BYTES

    def row(self, position: int) -> RemoteObject:
        return RemoteObject._make(_ROW.unpack_from(self.packed, position * ROW_BYTES))

    def rows(self, first: int = 0) -> Iterator[RemoteObject]:
        return map(RemoteObject._make, _ROW.iter_unpack(self.packed[first * ROW_BYTES :]))

    def position_of(self, offset: int) -> int:
        """Return the position of the first row that ends above `offset`."""
        return bisect_right(range(len(self)), offset, key=lambda position: self.row(position).end)


class RemoteLog(msgspec.Struct, frozen=True, gc=False):
    """The objects under `prefix` hold the offsets from `start` up to `end`, which is exclusive.

    The rows are contiguous, and the first contains `start`. There are none if `start` equals `end`.
    """

    prefix: str
    start: int
    """The partition's log start offset (U7)."""
    end: int
    pages: tuple[Page, ...] = ()
    epochs: Epochs = ()
    """As in a local log, they include that of the last deleted offset (L10)."""
    transactional: bool = False
    """Whether a batch of a transaction was ever uploaded."""
    unmarked: Unmarked = ()
    opened_in_epoch: int = 0
    skipped_to: int = 0
    """The `end` when a leader last skipped uploaded offsets. Producer state below it is wrong (U12)."""

    @property
    def size(self) -> int:
        """The bytes of the batches in all objects."""
        return sum(page.size for page in self.pages)

    @property
    def object_count(self) -> int:
        return sum(map(len, self.pages))

    @property
    def max_timestamp(self) -> int:
        """The largest timestamp in any object, or -1. It can belong to a record below `start`."""
        return max((page.max_timestamp for page in self.pages), default=-1)

    def missing_ranges(self) -> list[tuple[int, int]]:
        """Return the first and the next offset of each range whose objects are unknown."""
        rows = (row for page in self.pages if page.has_missing for row in page.rows())
        return [(max(row.base, self.start), row.end) for row in rows if row.missing]

    def object_at(self, offset: int) -> RemoteObject | None:
        """Return the row that contains `offset`, or None if it is outside the remote log."""
        if not self.start <= offset < self.end:
            return None
        page = self.pages[self._page_of(offset)]
        return page.row(page.position_of(offset))

    def objects(self, offset: int = 0, *, timestamp: int | None = None) -> Iterator[RemoteObject]:
        """Yield the rows that end above `offset`, in order; with `timestamp`, only those that reach that time."""
        for page in self.pages[self._page_of(offset) :]:
            if timestamp is None or page.max_timestamp >= timestamp:
                for row in page.rows(page.position_of(offset)):
                    if timestamp is None or row.max_timestamp >= timestamp:
                        yield row

    def size_from(self, offset: int) -> int:
        """Return the bytes from `offset` up to `end`. Those of the object that contains `offset` are prorated."""
        offset = max(offset, self.start)
        if offset >= self.end:
            return 0
        page, *later = self.pages[self._page_of(offset) :]
        first, *rest = page.rows(page.position_of(offset))
        part = first.size * (first.end - offset) // (first.end - first.base)
        return part + sum(row.size for row in rest) + sum(page.size for page in later)

    def epoch_at(self, offset: int) -> int:
        """Return the leader epoch of an offset below `end`, or -1 if it is unknown."""
        position = bisect_right(self.epochs, offset, key=itemgetter(1))
        return self.epochs[position - 1][0] if position else -1

    def epochs_with(self, local: Iterable[tuple[int, int]]) -> list[tuple[int, int]]:
        """Return the epochs of the whole log, given the local log's. Below `end`, the uploaded ones prevail (U12)."""
        merged = list(self.epochs)
        for epoch, start in local:
            if not merged:
                merged.append((epoch, start))
            elif epoch > merged[-1][0]:
                start = max(start, self.end) if self.epochs else start
                if merged[-1][1] == start:
                    merged.pop()
                merged.append((epoch, start))
        return merged

    def with_object(self, row: RemoteObject, epochs: Epochs, transactional: bool, unmarked: Unmarked = ()) -> RemoteLog:
        """Return a copy with a row that continues at `end`. `epochs` are the leader epochs of its batches."""
        pages, packed = self.pages, _ROW.pack(*row)
        if pages and len(pages[-1]) < ROWS_PER_PAGE:
            pages, packed = pages[:-1], pages[-1].packed + packed
        return replace(
            self,
            end=row.end,
            pages=(*pages, Page.of(packed)),
            epochs=tuple(self.epochs_with(epochs)),
            transactional=self.transactional or transactional,
            unmarked=unmarked,
        )

    def with_start(self, start: int, epochs: Epochs = ()) -> RemoteLog:
        """U7: return a copy without the offsets below a higher `start`.

        If that passes `end`, so does `end`, and `epochs` gives the epoch of the last deleted offset.
        """
        if start > self.end:
            return replace(self, start=start, end=start, pages=(), epochs=epochs, unmarked=())
        pages = self.pages[self._page_of(start) :]
        if pages and (first := pages[0].position_of(start)):
            pages = (Page.of(pages[0].packed[first * ROW_BYTES :]), *pages[1:])
        kept = max(0, bisect_right(self.epochs, start - 1, key=itemgetter(1)) - 1)
        return replace(self, start=start, pages=pages, epochs=self.epochs[kept:])

    def _page_of(self, offset: int) -> int:
        return bisect_right(self.pages, offset, key=attrgetter("end"))
