"""Removes the transactions that had not committed at a backup's cut from the batches to restore (T12). No I/O.

The *cut* is the Raft index of the backup's metadata. A *hole* is a batch without records that covers removed offsets.
"""

from __future__ import annotations

from flyq.host.filesystem import Buffer
from flyq.records.header import BatchHeader, iter_headers
from flyq.records.isolation.transactions import NONE_OPEN, TransactionFold
from flyq.records.isolation.visibility import with_holes
from flyq.records.markers import COMMIT, decision_index, is_marker, is_transactional_data, without_transaction


class PartitionCut:
    """One partition at Raft index `cut`. `scan` must get the batches to restore, up to the end, before `resolve`."""

    def __init__(self, cut: int) -> None:
        self._cut = cut
        self._fold = TransactionFold()
        self._first_late = NONE_OPEN

    @property
    def first_undecided(self) -> int:
        """The first scanned offset of any transaction that had not ended at the cut, or `NONE_OPEN`."""
        return min(self._first_late, self._fold.first_open_offset)

    def scan(self, data: Buffer) -> None:
        """Record the transaction outcomes in the next batches. A commit after the cut counts as an abort."""
        for _, header in iter_headers(data):
            is_late = is_marker(header) and decision_index(header) > self._cut
            ended = self._fold.apply(header._replace(attributes=header.attributes & ~COMMIT) if is_late else header)
            if is_late and ended is not None:
                self._first_late = min(self._first_late, ended.first_offset)

    def resolve(self, data: Buffer) -> Buffer:
        """Return the batches to restore, which cover the same offsets as `data`.

        Committed batches lose their transactional flag. Other transactional batches, and all markers, become holes.
        """
        view = memoryview(with_holes(data, self._is_left_out))
        pieces: list[Buffer] = []
        for position, header in iter_headers(view):
            batch = view[position : position + header.size]
            pieces.append(without_transaction(batch) if is_transactional_data(header) else batch)
        return b"".join(pieces)

    def _is_left_out(self, header: BatchHeader) -> bool:
        if not is_transactional_data(header):
            return False
        undecided = self._fold.open.get(header.producer_id)
        if undecided is not None and undecided.first_offset <= header.base_offset:
            return True
        return self._fold.aborted.covers(header.producer_id, header.base_offset)
