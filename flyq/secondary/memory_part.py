"""The in-memory index part for offsets after the last index file.

One thread adds entries while others search. Both hold the partition index's lock.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from itertools import chain, islice
from typing import TypeAlias

from flyq.model.limits import MIB
from flyq.secondary.file_format import Postings
from flyq.secondary.part import MAX_TERM, between

Places: TypeAlias = "int | array[int]"

_COST_OF_A_TERM = 180
"""The memory overhead of a term: its object, dictionary slot and first offset. Measured and rounded up."""
_COST_OF_AN_ARRAY = 100
_COST_OF_A_PLACE = 9
MOST_BYTES = 32 * MIB
"""A larger part is written to a file, because freeing or sorting it at once would hold the GIL for milliseconds."""
MOST_PLACES = 256 * 1024
"""A prefix lookup with more candidate offsets scans the log instead."""
SORTED_AT_ONCE = 4_096
_BOUND_EVERY = 512
_BOUNDS_OF_A_LOT = SORTED_AT_ONCE // _BOUND_EVERY


class MemoryPart:
    """An `IndexPart` in memory that covers [base, next_offset)."""

    def __init__(self, base: int) -> None:
        self.base = base
        self.next_offset = base
        self.epoch = -1
        self.records = 0
        self.terms = 0
        self.failures = 0
        self.size = 0
        """The approximate memory use in bytes."""
        self.build_seconds = 0.0
        self._places: dict[bytes, Places] = {}

    def __len__(self) -> int:
        """Return the number of distinct terms."""
        return len(self._places)

    def add(self, terms: Sequence[bytes], place: int) -> None:
        """Add the terms of the batch at offset `place`. Call it in offset order. Long terms are truncated.

        New terms are added with bulk operations, because a Python loop over them would dominate the indexing cost.
        """
        places = self._places
        self.terms += len(terms)
        if max(map(len, terms), default=0) > MAX_TERM:
            terms = [term[:MAX_TERM] for term in terms]
        fresh: dict[bytes, Places] = dict.fromkeys(terms, place)
        size = 0
        for term in places.keys() & fresh.keys():
            del fresh[term]
            known = places[term]
            if isinstance(known, int):
                if known != place:
                    places[term] = array("q", (known, place))
                    size += _COST_OF_AN_ARRAY
            elif known[-1] != place:
                known.append(place)
                size += _COST_OF_A_PLACE
        places.update(fresh)
        self.size += size + _COST_OF_A_TERM * len(fresh) + sum(map(len, fresh))

    def covered(self, next_offset: int, epoch: int, records: int, failures: int) -> None:
        """Record that all batches below `next_offset` were added. `epoch` is the leader epoch of the last."""
        self.next_offset, self.epoch = next_offset, epoch
        self.records += records
        self.failures += failures

    def find(self, term: bytes, *, prefix: bool, low: int, high: int) -> Sequence[int] | None:
        """See `IndexPart`."""
        if not prefix:
            known = self._places.get(term)
            return () if known is None else between(_listed(known), low, high)
        found: set[int] = set()
        for candidate, known in self._places.items():
            if candidate.startswith(term):
                found.update(_listed(known))
                if len(found) > MOST_PLACES:
                    return None
        return between(sorted(found), low, high)

    def snapshot(self) -> Postings:
        """Return all terms and their offsets, unsorted."""
        return Postings(list(self._places), list(self._places.values()))

    def lots(self, pace: Callable[[int], None]) -> Iterator[Postings]:
        """Yield the postings in term order, in chunks.

        One large sort would hold the GIL for too long, so the terms are sorted in runs of a few thousand, with `pace`
        called between them. Sampled terms then serve as boundaries: each chunk merges the runs' terms between two.
        """
        terms, runs, bounds = iter(self._places), [], []
        while run := sorted(islice(terms, SORTED_AT_ONCE)):
            runs.append(run)
            bounds += run[_BOUND_EVERY::_BOUND_EVERY]
            pace(0)
        bounds.sort()
        starts = [0] * len(runs)
        for bound in [*bounds[_BOUNDS_OF_A_LOT - 1 :: _BOUNDS_OF_A_LOT], None]:
            ends = [len(run) if bound is None else bisect_left(run, bound) for run in runs]
            lot = sorted(chain.from_iterable(run[a:b] for run, a, b in zip(runs, starts, ends, strict=True)))
            starts = ends
            if lot:
                yield Postings(lot, list(map(self._places.__getitem__, lot)))


def _listed(known: Places) -> Sequence[int]:
    return (known,) if isinstance(known, int) else known
