"""The interface of an index part, in memory or in a file.

A part covers [base, next_offset). For a term it returns candidate offsets that include every matching batch; reading
them removes false positives. A part built from records that were later replaced is detected by the leader epoch of its
last offset: an offset and epoch identify a record and all records before it.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from typing import Protocol

MAX_TERM = 255
"""Longer terms are cut; a look-up compares the whole value with what it read."""
MAX_SPAN = 2**32 - 1
"""Offsets of one part: places are four bytes."""


class IndexDamaged(Exception):
    """An index file is missing or damaged: it is removed, and its span is indexed again."""


class IndexPart(Protocol):
    """See the module."""

    @property
    def base(self) -> int: ...

    @property
    def next_offset(self) -> int: ...

    @property
    def epoch(self) -> int: ...

    def find(self, term: bytes, *, prefix: bool, low: int, high: int) -> Sequence[int] | None:
        """Places for a term of at most `MAX_TERM` bytes, rising: those in [low, high), and the last one below `low`
        (its batch may reach beyond). None = so many that reading everything is no more work. Raises `IndexDamaged`."""
        ...


def between(places: Sequence[int], low: int, high: int) -> Sequence[int]:
    """Of rising places those in [low, high), and the last one below."""
    first = bisect_left(places, low)
    if first and (first == len(places) or places[first] != low):
        first -= 1
    return places[first : bisect_left(places, high)]
