"""Shared by index parts. A part is one piece of a partition's secondary index, in memory or in a file.

A part indexes the offsets [base, next_offset). For a term (an indexed value) it returns candidate offsets that include
every matching batch; the caller reads those batches to remove false positives. A part stores the leader epoch of its
last offset. If the log has a different epoch at that offset, the indexed records have been replaced. This comparison
is enough, because an offset and epoch identify a record and all records before it.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence

MAX_TERM = 255
"""Longer terms are truncated in the index. A lookup compares the full value with the record."""
MAX_SPAN = 2**32 - 1
"""The most offsets that one part can cover, because files store them as four-byte relative offsets."""


class IndexDamaged(Exception):
    """An index file is missing or damaged. It is deleted, and its range is indexed again."""


def offsets_in_range(offsets: Sequence[int], low: int, high: int) -> Sequence[int]:
    """Return the sorted `offsets` in [low, high), plus the last one below `low` unless `offsets` contains `low`."""
    first = bisect_left(offsets, low)
    if first and (first == len(offsets) or offsets[first] != low):
        first -= 1
    return offsets[first : bisect_left(offsets, high)]
