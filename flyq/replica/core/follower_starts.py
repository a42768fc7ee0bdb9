"""The log start offsets that followers have beyond their leader's, which the leader must verify and adopt (L16).

Release builds compile this module with mypyc; see CONTRIBUTING.md for the rules.
"""

from __future__ import annotations

from flyq.replica.core.messages import NONE, PartitionAck
from flyq.replica.core.steps import MoveStart
from flyq.replica.core.store import FOREVER, Store

RETRY_SECONDS = 1.0


class FollowerStarts:
    """Requests one `MoveStart` step for each reported offset. The step does nothing unless the fingerprint matches."""

    def __init__(self, store: Store, leader_epoch: int) -> None:
        self._store = store
        self._leader_epoch = leader_epoch
        self._epoch_start = store.log.log_end_offset
        self._reported: dict[int, MoveStart] = {}
        """The latest report of each follower, so that a wrong one is verified only once."""
        self._pending: set[MoveStart] = set()
        self._retry_at = FOREVER
        """When to try again after a step found the disk full."""

    @property
    def is_adopting(self) -> bool:
        """Whether a step is in flight, or will be as soon as the log is idle."""
        return bool(self._pending) and self._retry_at == FOREVER

    def reported(self, sender: int, ack: PartitionAck) -> None:
        """Note the log start offset in a response from a follower's current incarnation."""
        # Only this leader can have deleted records of its own epoch.
        if self._store.log.log_start_offset < ack.log_start <= self._epoch_start and ack.start_fingerprint != NONE:
            step = MoveStart(ack.log_start, self._leader_epoch, ack.start_fingerprint)
            if self._reported.get(sender) != step:
                self._reported[sender] = step
                self._pending.add(step)

    def adopt(self, now: float) -> None:
        """Request the step for the highest pending offset, if the log is idle."""
        if self._pending and now >= self._retry_at:
            self._retry_at = FOREVER
        if self.is_adopting and self._store.busy is None:
            self._store.exclusive(max(self._pending, key=lambda step: (step.offset, step.fingerprint)))

    def step_done(self, step: MoveStart) -> None:
        """Forget a report that was verified, and those that the log start offset has reached."""
        start = self._store.log.log_start_offset
        self._pending = {other for other in self._pending if other != step and other.offset > start}
        self._retry_at = FOREVER

    def step_failed(self, now: float) -> None:
        """Postpone the pending reports, because the disk is full."""
        if self._pending:
            self._retry_at = now + RETRY_SECONDS

    def next_due(self) -> float:
        """Return when `adopt` must next be called."""
        return self._retry_at
