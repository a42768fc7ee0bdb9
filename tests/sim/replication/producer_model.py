"""The expected producer state, computed from a log's batches using only the text of rule P2 (I12, I13)."""

from __future__ import annotations

from collections.abc import Iterable

from tests.sim.replication.ledger import Batch

WINDOW_SIZE = 5
"""The number of batches retained per producer (P2)."""

WindowEntry = tuple[int, int, int]
"""First and last sequence, base offset."""

ProducerWindow = tuple[int, tuple[WindowEntry, ...]]
"""A producer's epoch and its latest batches, oldest first."""


class ProducerModel:
    """The producer state derived from consecutive batches, starting empty. Sequences wrap at `sequences` (P4)."""

    def __init__(self, sequences: int) -> None:
        self.sequences = sequences
        self.producers: dict[int, ProducerWindow] = {}

    def add(self, batch: Batch) -> None:
        """Apply the next batch."""
        if batch.producer is None:
            return
        number, epoch, first, delta = batch.producer
        seen = (first, (first + delta) % self.sequences, batch.base)
        before = self.producers.get(number)
        if before is not None and before[0] == epoch and self.follows(before, first):
            self.producers[number] = epoch, (*before[1], seen)[-WINDOW_SIZE:]
        else:
            self.producers[number] = epoch, (seen,)

    def follows(self, facts: ProducerWindow, first: int) -> bool:
        """Return whether `first` is the next expected sequence."""
        return (facts[1][-1][1] + 1) % self.sequences == first

    def appended_to(self, below: ProducerModel) -> dict[int, ProducerWindow]:
        """Return the producer state that results if the batches of `below` precede these."""
        result = dict(below.producers)
        for number, (epoch, seen) in self.producers.items():
            before = below.producers.get(number)
            if before is not None and before[0] == epoch and self.follows(before, seen[0][0]):
                seen = (*before[1], *seen)[-WINDOW_SIZE:]
            result[number] = epoch, seen
        return result


def producer_model_of(batches: Iterable[Batch], sequences: int) -> ProducerModel:
    """Return the producer state after `batches`."""
    producer_model = ProducerModel(sequences)
    for batch in batches:
        producer_model.add(batch)
    return producer_model
