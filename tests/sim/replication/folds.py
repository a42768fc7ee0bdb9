"""The expected producer state, computed from a log's batches using only the text of rule P2 (I12, I13)."""

from __future__ import annotations

from collections.abc import Iterable

from tests.sim.replication.ledger import Batch

DEPTH = 5
"""P2: batches remembered of each producer."""

Seen = tuple[int, int, int]
"""First and last sequence, base offset."""

Facts = tuple[int, tuple[Seen, ...]]
"""Epoch of a producer, and its newest batches, oldest first."""


class Fold:
    """The producers of a run of batches, nothing being known before the first. `sequences`: so many there are before
    they begin again at 0 (P4)."""

    def __init__(self, sequences: int) -> None:
        self.sequences = sequences
        self.producers: dict[int, Facts] = {}

    def add(self, batch: Batch) -> None:
        """One more."""
        if batch.producer is None:
            return
        number, epoch, first, delta = batch.producer
        seen = (first, (first + delta) % self.sequences, batch.base)
        before = self.producers.get(number)
        if before is not None and before[0] == epoch and self.follows(before, first):
            self.producers[number] = epoch, (*before[1], seen)[-DEPTH:]
        else:
            self.producers[number] = epoch, (seen,)

    def follows(self, facts: Facts, first: int) -> bool:
        """Is `first` the next sequence?"""
        return (facts[1][-1][1] + 1) % self.sequences == first

    def behind(self, below: Fold) -> dict[int, Facts]:
        """This run when `below` is what came before it."""
        result = dict(below.producers)
        for number, (epoch, seen) in self.producers.items():
            before = below.producers.get(number)
            if before is not None and before[0] == epoch and self.follows(before, seen[0][0]):
                seen = (*before[1], *seen)[-DEPTH:]
            result[number] = epoch, seen
        return result


def folded(batches: Iterable[Batch], sequences: int) -> Fold:
    """All of them."""
    fold = Fold(sequences)
    for batch in batches:
        fold.add(batch)
    return fold
