"""Derives a partition's open and aborted transactions from its batch headers (T8). No I/O."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable
from typing import NamedTuple

from flyq.records.header import CONTROL, TRANSACTIONAL
from flyq.records.isolation.aborted_ranges import AbortedRanges
from flyq.records.markers import COMMIT

NONE_OPEN = 2**63 - 1
"""`TransactionFold.first_open_offset` while no transaction is open. It exceeds every offset."""


class OpenTransaction(NamedTuple):
    """A transaction that has no marker yet. All fields are those of its first batch in the partition."""

    first_offset: int
    producer_epoch: int
    leader_epoch: int


class TransactionFold:
    """The transactions of the batches seen so far. One thread calls `apply` with each header, in offset order.

    Attributes:
        open: The open transactions by producer id, oldest first.
        first_open_offset: Where the oldest open transaction starts, or `NONE_OPEN`. Other threads may read it.
        aborted: The aborted ranges. A range is added before `first_open_offset` passes it.
    """

    def __init__(self) -> None:
        # A plain dict takes linear time to find its first entry after many deletions.
        self.open: OrderedDict[int, OpenTransaction] = OrderedDict()
        self.first_open_offset = NONE_OPEN
        self.aborted = AbortedRanges()

    def apply(self, header: tuple[int, ...]) -> OpenTransaction | None:
        """Account for the next `BatchHeader`, or its plain fields. Return the transaction that it ends, if any."""
        offset, _, leader_epoch, _, _, attributes, _, _, _, producer_id, producer_epoch, _, _ = header
        if not attributes & TRANSACTIONAL:
            return None
        marker, oldest = attributes & CONTROL, self.first_open_offset
        ended = self.open.get(producer_id)
        if ended is not None:
            if not marker and producer_epoch == ended.producer_epoch:
                return None
            del self.open[producer_id]
            if ended.first_offset == oldest:
                oldest = self._oldest()
            # A marker always precedes the records of a new producer epoch (T5). If that marker was lost, the old
            # records may have been aborted, so they must not join the new transaction (T11).
            if not (marker and attributes & COMMIT):
                self.aborted.add((producer_id, ended.first_offset, offset), min(oldest, offset))
        if not marker:
            self.open[producer_id] = tuple.__new__(OpenTransaction, (offset, producer_epoch, leader_epoch))
            oldest = min(oldest, offset)
        self.first_open_offset = oldest
        return ended

    def resume(self, transactions: Iterable[tuple[int, OpenTransaction]]) -> None:
        """Replace the open transactions with saved (producer id, transaction) pairs."""
        self.open.clear()
        self.open.update(sorted(transactions, key=lambda pair: pair[1].first_offset))
        self.first_open_offset = self._oldest()

    def _oldest(self) -> int:
        return next(iter(self.open.values())).first_offset if self.open else NONE_OPEN
