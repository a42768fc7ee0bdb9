"""The in-memory part of a secondary index, which covers the offsets after the last index file.

A term is a value of the indexed record field. The index maps each term to the offsets of the batches that contain it.
One thread adds terms while others search. Every thread must hold the lock of the partition's index.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterator, Sequence
from itertools import islice
from typing import TypeAlias

from flyq.model.limits import MIB
from flyq.secondary.file_format import Postings
from flyq.secondary.part import MAX_TERM, offsets_in_range

Offsets: TypeAlias = "int | array[int]"

_TERM_OVERHEAD = 180
"""The memory overhead of a term: its object, dictionary slot and first offset. Measured and rounded up."""
_ARRAY_OVERHEAD = 100
_OFFSET_OVERHEAD = 9
MAX_PART_BYTES = 32 * MIB
"""A larger part is written to a file, because freeing or sorting it at once would hold the GIL for milliseconds."""
MAX_PREFIX_OFFSETS = 256 * 1024
"""A prefix lookup that matches more offsets than this scans the log instead of using the index."""
SORT_RUN_TERMS = 4_096


class MemoryPart:
    """An index part in memory that covers [base, next_offset)."""

    def __init__(self, base: int) -> None:
        self.base = base
        self.next_offset = base
        self.epoch = -1
        self.records = 0
        self.terms = 0
        self.failures = 0
        """The number of records from which the indexed field could not be read."""
        self.size = 0
        """The approximate memory use in bytes."""
        self.build_seconds = 0.0
        self._offsets_by_term: dict[bytes, Offsets] = {}

    def __len__(self) -> int:
        """Return the number of distinct terms."""
        return len(self._offsets_by_term)

    def add(self, terms: Sequence[bytes], offset: int) -> None:
        """Add the terms of the batch at `offset`. Call it in offset order. Long terms are truncated.

        New terms are added with bulk operations, because a Python loop over them would dominate the indexing cost.
        """
        offsets_by_term = self._offsets_by_term
        self.terms += len(terms)
        if len(terms) == 1 and (term := terms[0][:MAX_TERM]) not in offsets_by_term:  # too few for bulk operations
            offsets_by_term[term] = offset
            self.size += _TERM_OVERHEAD + len(term)
            return
        if max(map(len, terms), default=0) > MAX_TERM:
            terms = [term[:MAX_TERM] for term in terms]
        new_terms: dict[bytes, Offsets] = dict.fromkeys(terms, offset)
        size = 0
        for term in offsets_by_term.keys() & new_terms.keys():
            del new_terms[term]
            term_offsets = offsets_by_term[term]
            if isinstance(term_offsets, int):
                if term_offsets != offset:
                    offsets_by_term[term] = array("q", (term_offsets, offset))
                    size += _ARRAY_OVERHEAD
            elif term_offsets[-1] != offset:
                term_offsets.append(offset)
                size += _OFFSET_OVERHEAD
        offsets_by_term.update(new_terms)
        self.size += size + _TERM_OVERHEAD * len(new_terms) + sum(map(len, new_terms))

    def advance(self, next_offset: int, epoch: int, records: int, failures: int) -> None:
        """Record that all batches below `next_offset` were added. `epoch` is the leader epoch of the last batch."""
        self.next_offset, self.epoch = next_offset, epoch
        self.records += records
        self.failures += failures

    def find(self, term: bytes, *, prefix: bool, low: int, high: int) -> Sequence[int] | None:
        """See `PartitionIndex.find`. Return None if a prefix matches more than `MAX_PREFIX_OFFSETS` offsets."""
        if not prefix:
            term_offsets = self._offsets_by_term.get(term)
            return () if term_offsets is None else offsets_in_range(_as_sequence(term_offsets), low, high)
        found: set[int] = set()
        for candidate, term_offsets in self._offsets_by_term.items():
            if candidate.startswith(term):
                found.update(_as_sequence(term_offsets))
                if len(found) > MAX_PREFIX_OFFSETS:
                    return None
        return offsets_in_range(sorted(found), low, high)

    def snapshot(self) -> Postings:
        """Return all terms and their offsets, unsorted."""
        return Postings(list(self._offsets_by_term), list(self._offsets_by_term.values()))

    def unsorted_runs(self) -> Iterator[tuple[tuple[bytes, ...], tuple[Offsets, ...]]]:
        """Yield the terms and their offsets in runs that can be sorted without holding the GIL for too long."""
        terms, offsets = iter(self._offsets_by_term), iter(self._offsets_by_term.values())
        while run := tuple(islice(terms, SORT_RUN_TERMS)):
            yield run, tuple(islice(offsets, len(run)))


def _as_sequence(term_offsets: Offsets) -> Sequence[int]:
    return (term_offsets,) if isinstance(term_offsets, int) else term_offsets
