"""The ids of the producers that a partition has evicted.

Evicting a producer drops its sequence state. A retry of its first batch would then seem to come from a new producer,
and would be appended again. The partition therefore keeps one bit per evicted id until the state would have expired,
and fences that id. Ids are allocated consecutively, so the bits are kept in pages: bitmaps of `PAGE_IDS` ids each.

A producer state snapshot has one row per producer. Each page is stored as an extra row, with an id too large for any
real producer. Older FlyQ versions read such a row as an idle producer.
"""

from __future__ import annotations

from collections import OrderedDict

from flyq.model.limits import MAX_EVICTED_PAGES, PRODUCER_EXPIRY_MS, PRODUCER_NUMBER_BITS

FIRST_PAGE_ROW = 2**63
"""The producer id of the snapshot row that stores page 0. Page N has this id plus N."""
PAGE_IDS = 512
_PAGE_BYTES = PAGE_IDS // 8
_PADDING = bytes(16)
"""In a snapshot row, the bitmap takes the place of a producer's last five batches (its window). It is padded to that
size so that the row passes validation."""
_NUMBER_MASK = 2**PRODUCER_NUMBER_BITS - 1
"""Selects the consecutively allocated bits of a producer id. The higher bits identify the user that owns the id."""


class EvictedProducers:
    """An exact set of producer ids. One thread changes it; worker threads may read it."""

    def __init__(self, max_pages: int = MAX_EVICTED_PAGES) -> None:
        self._max_pages = max_pages
        self._pages: OrderedDict[int, tuple[int, int]] = OrderedDict()
        """Maps a page number to its bitmap and the time of its producers' latest batch. Oldest page first."""

    def __contains__(self, producer_id: object) -> bool:
        if not isinstance(producer_id, int) or producer_id < 0:
            return False
        page, bit = divmod(producer_id & _NUMBER_MASK, PAGE_IDS)
        return bool(self._pages.get(page, (0, 0))[0] >> bit & 1)

    @property
    def is_full(self) -> bool:
        """Whether a leader must stop evicting. `add` still works, because a follower cannot refuse a batch."""
        return len(self._pages) >= self._max_pages

    def add(self, producer_id: int, seen_ms: int) -> None:
        """Record the eviction of a producer whose last batch arrived at `seen_ms`."""
        page, bit = divmod(producer_id & _NUMBER_MASK, PAGE_IDS)
        bitmap, latest_ms = self._pages.get(page, (0, seen_ms))
        self._pages[page] = bitmap | 1 << bit, max(latest_ms, seen_ms)
        self._pages.move_to_end(page)

    def expire(self, now_ms: int) -> None:
        """Drop the pages in which every producer has expired."""
        while self._pages and now_ms - next(iter(self._pages.values()))[1] >= PRODUCER_EXPIRY_MS:
            self._pages.popitem(last=False)

    def rows(self, now_ms: int) -> list[tuple[int, int, int, bytes]]:
        """Return the pages as snapshot rows (producer id, epoch, idle time in ms, window), oldest first."""
        return [
            (FIRST_PAGE_ROW + page, 0, max(0, now_ms - seen_ms), bitmap.to_bytes(_PAGE_BYTES, "big") + _PADDING)
            for page, (bitmap, seen_ms) in list(self._pages.items())
        ]

    def load_row(self, row_id: int, window: bytes, seen_ms: int) -> None:
        """Restore a page from a snapshot row."""
        self._pages[row_id - FIRST_PAGE_ROW] = int.from_bytes(window[:_PAGE_BYTES], "big"), seen_ms
