"""Decide whether a leader's log can be exported for a backup (T12).

A cut is the Raft index at which a backup is taken. A restore keeps only the transactions that were committed by then.
"""

from __future__ import annotations

from flyq.model.errors import NotReady
from flyq.replica.core.markers import Markers
from flyq.replica.core.state import ReplicationState
from flyq.replica.core.store import Store


class BackupCuts:
    """What a backup needs to know about one partition in one leader epoch."""

    __slots__ = ("_compacted_at", "_compacted_below", "_elected_at", "_markers", "_shared", "_store")

    def __init__(self, shared: ReplicationState, store: Store, markers: Markers) -> None:
        self._shared = shared
        self._store = store
        self._markers = markers
        self._elected_at = shared.image.index
        self._compacted_at = self._compacted_below = 0

    @property
    def transactions_in_use(self) -> bool:
        """Whether transactions are in use, so that a backup without a cut could hold only part of one."""
        remote = self._shared.image.remote_log(self._store.id)
        if remote is not None and remote.transactional:
            return True
        return self._store.log.has_transactions or bool(self._shared.image.transactions.ids)

    def check_marked(self, cut: int) -> None:
        """Raise `NotReady` unless the log has the marker of every transaction that was decided up to `cut`."""
        if self._shared.image.index < cut:
            raise NotReady(f"the leader of partition {self._store.name} has not applied the backup's metadata yet")
        if any(marker.decision.index <= cut for marker in self._markers.unwritten):
            raise NotReady(f"partition {self._store.name} lacks a transaction marker; check its leader's disk")

    def compacting(self, end_offset: int) -> None:
        """Record that a compacted segment, which ends at `end_offset`, is about to replace the original segments."""
        self._compacted_at = self._shared.image.index
        self._compacted_below = max(self._compacted_below, end_offset)

    def lowest_cut(self, offset: int) -> int:
        """Return the lowest cut that a backup may have if it includes the batches just read at `offset`.

        Compaction clears the transactional flag of committed batches, and removes older records with the same keys
        (T9). A restore can then no longer leave those transactions out.
        """
        if not self.transactions_in_use:
            return 0
        if offset < self._compacted_below:
            return self._compacted_at
        # Any replica may have compacted any part of the log before this leader was elected. This log need not show
        # it: a follower can receive compacted batches, and the topic's cleanup policy can change afterwards.
        return self._elected_at
