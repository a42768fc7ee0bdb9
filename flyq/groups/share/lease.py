"""Keeps two leaders of a partition from delivering at once (Q4), without I/O."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from math import inf

from flyq.metadata.image.image import PartitionState, TopicState

LEASE_SECONDS = 1.0
TAKEOVER_SECONDS = 1.05
"""The previous leader's lease, with a margin for clocks that run at different rates."""
_MERGE_SECONDS = 0.1
_FIRST_EPOCH = 1
"""A partition has no leader in epoch 0."""


class DeliveryLease:
    """One broker's right to deliver records.

    Attributes:
        confirmed_at: This broker has applied every command that was committed before this time.
    """

    def __init__(self, now: float, *, standalone: bool) -> None:
        self._standalone = standalone
        self.confirmed_at = -inf
        self._changes: deque[tuple[float, Mapping[int, TopicState]]] = deque([(now + _MERGE_SECONDS, {})])
        """For each recent interval in which topics changed: its end, and the topics before it."""

    def confirm(self, proposed_at: float) -> None:
        """Record that a command or barrier which started at `proposed_at` has been applied here."""
        self.confirmed_at = max(self.confirmed_at, proposed_at)

    def is_fresh(self, now: float) -> bool:
        """Whether no successor that this broker has yet to learn of can be delivering."""
        return self._standalone or now < self.confirmed_at + LEASE_SECONDS

    def topics_changed(self, before: Mapping[int, TopicState], now: float) -> None:
        """Record a metadata change that may have elected leaders."""
        self._forget(now)
        if not self._changes or now > self._changes[-1][0]:
            self._changes.append((now + _MERGE_SECONDS, before))

    def has_taken_over(self, state: PartitionState, now: float) -> bool:
        """Whether the leaders of the partition's earlier epochs have stopped delivering."""
        self._forget(now)
        if self._standalone or not self._changes or state.leader_epoch <= _FIRST_EPOCH:
            return True
        topic = self._changes[0][1].get(state.topic_id)
        if topic is None or state.partition >= len(topic.partitions):
            return False
        return topic.partitions[state.partition].leader_epoch == state.leader_epoch

    def _forget(self, now: float) -> None:
        while self._changes and now >= self._changes[0][0] + TAKEOVER_SECONDS:
            self._changes.popleft()
