"""Decides whether a partition may start a record. The rules and both fast paths ask here. No I/O."""

from __future__ import annotations

from collections.abc import Callable

from flyq.client.group.membership.assignment import AssignedPartition
from flyq.client.group.membership.commit_tracker import CommitTracker
from flyq.client.group.run.pauses import Pauses


class StartRule:
    """`may_deliver` is that of the consumer's session (O3)."""

    def __init__(self, pauses: Pauses, may_deliver: Callable[[AssignedPartition], bool]) -> None:
        self._pauses, self._paused, self._may_deliver = pauses, pauses.partitions, may_deliver

    def allows(self, owned: AssignedPartition, tracker: CommitTracker, is_retry: bool) -> bool:
        """Whether a record that was polled with `tracker` may start now."""
        if tracker is not owned.tracker or (self._paused and self._pauses.blocks(owned, is_retry=is_retry)):
            return False
        return self._may_deliver(owned)
