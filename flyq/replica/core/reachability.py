"""Decide what leaders do about followers that the controller reaches, but they do not (L8, L11)."""

from __future__ import annotations

from math import inf

from flyq.metadata.image.image import PartitionState
from flyq.model.ids import PartitionId
from flyq.replica.core.isr import LAG_SECONDS
from flyq.replica.core.links import UNREACHABLE_SECONDS
from flyq.replica.core.state import ReplicationState

REMOVAL_SECONDS = LAG_SECONDS - UNREACHABLE_SECONDS
"""An unreachable follower leaves the ISR after this time, which is when it would under constant writes (L7)."""
RESIGN_BACKOFF_SECONDS = 30.0
"""A leader that is elected again this soon after it resigned stays, because its successors did no better."""


class Reachability:
    """Tracks the unfenced peers that this broker does not reach. Times are in seconds."""

    def __init__(self, shared: ReplicationState) -> None:
        self._shared = shared
        self._live: set[int] = set()
        self._unreachable_since: dict[int, float] = {}
        self._resigned: dict[PartitionId, tuple[int, float]] = {}
        """The leader epoch and time of each partition's last resignation during the current fault."""

    @property
    def is_partial(self) -> bool:
        """Whether this broker reaches the controller, but not every unfenced broker."""
        return bool(self._unreachable_since)

    def update(self, now: float) -> bool:
        """Update `shared.unreachable`, and return whether it changed."""
        shared, before = self._shared, self._shared.unreachable
        self._live = shared.links.keys() - shared.image.fenced
        failed = {peer for peer in self._live if not shared.links[peer].is_reachable(now)}
        if not failed:
            self._resigned.clear()
        # Without a lease, this broker may be the one that is cut off, so it suspects no further peer.
        suspected = failed if shared.lease.held(now) else ()
        self._unreachable_since = {peer: self._unreachable_since.get(peer, now) for peer in suspected}
        overdue = {peer for peer, since in self._unreachable_since.items() if now - since >= REMOVAL_SECONDS}
        shared.unreachable = (before & failed) | overdue
        return shared.unreachable != before

    def must_resign(self, state: PartitionState, min_insync: int, now: float) -> bool:
        """Return whether to give up a partition that has too few reachable followers, and record it if so (L8)."""
        # Fenced followers do not count: another leader could not use them either.
        followers = self._live.intersection(state.replicas)
        if len(followers.difference(self._unreachable_since)) >= min(min_insync - 1, len(followers)):
            return False
        if len(followers) == 1:  # the only possible successor would need the same link
            return False
        epoch, resigned_at = self._resigned.get(state.id, (state.leader_epoch, -inf))
        if epoch != state.leader_epoch and now - resigned_at < RESIGN_BACKOFF_SECONDS:
            return False
        self._resigned[state.id] = state.leader_epoch, now
        return True
