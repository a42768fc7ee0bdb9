"""Derives statistics about transactions from metadata changes, so that requests do no work for them."""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter, deque
from collections.abc import Callable
from operator import itemgetter

from flyq.metadata.image.image import MetadataImage
from flyq.metadata.image.records import Record, TransactionsChanged
from flyq.metadata.image.transaction_image import TransactionState

SAMPLE_SECONDS = 1.0
MAX_SAMPLES = 3_600


class TransactionActivity:
    """Counts the transactions that end, and estimates how long commits and aborts have waited for their markers (T4).

    Pass every metadata change to `changed`. Only the controller counts, so the sum over all brokers includes each
    transaction once, and a broker that catches up with the Raft log adds nothing.
    """

    def __init__(self, monotonic: Callable[[], float], is_controller: Callable[[], bool]) -> None:
        self.endings: Counter[str] = Counter()
        self._monotonic = monotonic
        self._is_controller = is_controller
        self._applied = deque([(0, monotonic())], MAX_SAMPLES)
        """Samples of (Raft index, time at which it was applied), taken at most once a second. They give the age of a
        decision to commit or abort, for which the metadata stores only the Raft index."""

    def changed(self, before: MetadataImage, after: MetadataImage, records: tuple[Record, ...] | None) -> None:
        """Apply a metadata change."""
        if after.transactions is before.transactions:
            return
        now = self._monotonic()
        if now - self._applied[-1][1] >= SAMPLE_SECONDS:
            self._applied.append((before.index + 1, now))
        for record in records if records and self._is_controller() else ():
            if isinstance(record, TransactionsChanged):
                for name, state in record.states.items():
                    self._count(before.transactions.get(name), state)

    def _count(self, old: TransactionState | None, new: TransactionState | None) -> None:
        if old is None or new is None or new.ended is None or new.ended is old.ended:
            return
        # Do not count an epoch that ends without a transaction. Always count a commit: if a FlyQ client commits only
        # offsets, its transaction is never recorded as open.
        if old.opened or new.ended.cause == "commit":
            self.endings[new.ended.cause] += 1

    def unmarked_seconds(self, state: TransactionState) -> float:
        """Return how long the id's oldest commit or abort has waited for a marker, or 0 if no marker is missing.

        The result can be a second too high. It is too low for a decision that is older than the samples, which begin
        when this broker starts and cover at least an hour.
        """
        if not state.unmarked:
            return 0.0
        index = min(decision.index for decision in state.unmarked.values())
        position = max(0, bisect_right(self._applied, index, key=itemgetter(0)) - 1)
        return self._monotonic() - self._applied[position][1]
