"""The interface of an index part: one piece of a partition's secondary index, in memory or in a file.

A part indexes the offsets [base, next_offset). For a term (an indexed value) it returns candidate offsets that include
every matching batch; the caller reads those batches to remove false positives. A part stores the leader epoch of its
last offset. If the log has a different epoch at that offset, the indexed records have been replaced. This comparison
is enough, because an offset and epoch identify a record and all records before it.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from typing import Protocol

MAX_TERM = 255
"""Longer terms are truncated in the index. A lookup compares the full value with the record."""
MAX_SPAN = 2**32 - 1
"""The most offsets that one part can cover, because files store them as four-byte relative offsets."""


class IndexDamaged(Exception):
    """An index file is missing or damaged. It is deleted, and its range is indexed again."""


class IndexPart(Protocol):
    """Maps terms to candidate offsets in [base, next_offset). `epoch` is the leader epoch of the last offset."""

    @property
    def base(self) -> int: ...

    @property
    def next_offset(self) -> int: ...

    @property
    def epoch(self) -> int: ...

    def find(self, term: bytes, *, prefix: bool, low: int, high: int) -> Sequence[int] | None:
        """Return the sorted candidate offsets for a term of at most `MAX_TERM` bytes. Raises `IndexDamaged`.

        The result has the candidates in [low, high) and the last candidate below `low`, whose batch may extend into the
        range. It is None if there are so many candidates that scanning the log would be just as fast.
        """
        ...


def offsets_in_range(offsets: Sequence[int], low: int, high: int) -> Sequence[int]:
    """Return the sorted `offsets` in [low, high), plus the last one below `low` unless `offsets` contains `low`."""
    first = bisect_left(offsets, low)
    if first and (first == len(offsets) or offsets[first] != low):
        first -= 1
    return offsets[first : bisect_left(offsets, high)]
