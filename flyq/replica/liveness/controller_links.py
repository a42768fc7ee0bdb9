"""The controller's decisions about brokers that it reaches only partly (B8, B9). Times are in seconds.

A wrong decision costs a change of controller or of partition leaders, never safety.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from math import inf

from flyq.metadata.commands.commands import PartitionAtEpoch, Resign
from flyq.metadata.image.image import MetadataImage
from flyq.replica.core.engine import MAX_PARTITIONS_PER_COMMAND
from flyq.replica.core.lease import BROKER_HEARTBEAT_SECONDS, LEASE_SECONDS
from flyq.replica.liveness.connectivity import Connectivity

MIN_SUSPECT_LINKS = 2
"""With failing links to this many brokers, a single fault can only be at the controller's end."""
CONFIRM_SECONDS = 2.0
"""How long links must keep failing before the controller gives up its role."""
RECONNECT_SECONDS = 5.0
"""Replaces `CONFIRM_SECONDS` for a fenced broker that others reach: its links may be coming back one by one."""
MIN_TENURE_SECONDS = 0.5
"""A new controller stays this long, so that its predecessor sees that the transfer succeeded."""
TRANSFER_SECONDS = 1.5
"""A Raft leadership transfer has ended by then (RF8)."""
SETTLED_SECONDS = 10.0
"""A transfer has helped if this broker is not a suspect controller again within this time."""
MIN_BACKOFF_SECONDS, MAX_BACKOFF_SECONDS = 30.0, 300.0
RECHECK_SECONDS = 1.0


class ControllerSuspicion:
    """Decides when the controller gives up its role instead of fencing other brokers (B8).

    Every broker keeps one for as long as it runs, because the backoff must outlast a term.
    """

    def __init__(self, me: int) -> None:
        self.spared: Collection[int] = ()
        """The brokers that must not be fenced now."""
        self._me = me
        self._failing_since = self._leading_since = inf
        self._suspected_at = self._transferred_at = self._retry_at = -inf
        self._backoff = MIN_BACKOFF_SECONDS
        self._tried: list[int] = []
        """The targets of the transfers since another broker was last the controller."""

    def tick(
        self, image: MetadataImage, links: Connectivity, leader: int | None, successors: Sequence[int], now: float
    ) -> int | None:
        """Update `spared`, and return the voter to transfer Raft leadership to, if any.

        `successors` are the voters that could take over; it is empty unless this node is the Raft leader.
        """
        failing = links.partly_reachable() & image.brokers.keys()
        is_isolated = len(failing) >= MIN_SUSPECT_LINKS
        better = _best_connected(image, links, successors)
        for voter in better:
            failing |= (image.brokers.keys() & links.reached_by[voter]) - {self._me, *links.reached()}
        suspect = is_isolated or bool(better)
        self._failing_since = min(self._failing_since, now) if suspect else inf
        self._leading_since = min(self._leading_since, now) if successors else inf
        self._update_backoff(leader, now)
        self.spared = ()
        if not suspect or not successors:
            return None
        self._suspected_at = now
        candidates = better or links.running().intersection(successors)
        # Once the failing brokers are fenced, another attempt is worthwhile only if they are at least half.
        served = self._retry_at > -inf and failing <= image.fenced and 2 * len(failing) <= len(links.running())
        if now < self._retry_at or (served and not better) or not candidates:
            return None
        self.spared = failing
        may_be_returning = not is_isolated and failing <= image.fenced
        if now < max(
            self._failing_since + (RECONNECT_SECONDS if may_be_returning else CONFIRM_SECONDS),
            self._leading_since + MIN_TENURE_SECONDS,
            self._transferred_at + TRANSFER_SECONDS,
        ):
            return None
        if candidates.issubset(self._tried):
            self._tried.clear()
        # Ties go to the lowest id, so that a role that no broker can fill better soon returns to one in backoff.
        successor = min(
            candidates.difference(self._tried),
            key=lambda voter: (
                voter in image.impaired,
                voter in failing,
                voter in image.fenced,
                voter in image.demoted,
                voter,
            ),
        )
        self._tried.append(successor)
        self._transferred_at = now
        return successor

    def _update_backoff(self, leader: int | None, now: float) -> None:
        if now - self._suspected_at >= SETTLED_SECONDS:
            self._retry_at, self._backoff = -inf, MIN_BACKOFF_SECONDS
            self._tried.clear()
        elif self._tried and leader not in (None, self._me):
            self._retry_at, self._backoff = now + self._backoff, min(2 * self._backoff, MAX_BACKOFF_SECONDS)
            self._tried.clear()


def _best_connected(image: MetadataImage, links: Connectivity, successors: Sequence[int]) -> set[int]:
    """Return the successors that reach the most brokers, if they reach more than this broker does."""
    counts = {
        voter: len(image.brokers.keys() & links.reached_by.get(voter, ()))
        for voter in successors
        if voter not in image.avoided  # it would give the role back (B6, B14)
    }
    needed = max([len(image.brokers.keys() & links.reached()) + 1, *counts.values()])
    return {voter for voter, count in counts.items() if count == needed}


class SlowBrokerRelief:
    """Takes the roles of a broker whose heartbeats arrive, but get no response in time to renew its lease (B9)."""

    def __init__(self) -> None:
        self.ignored: int | None = None
        """The broker whose heartbeats must be ignored, so that its session expires and it stays fenced."""
        self._due_at = -inf

    def tick(self, image: MetadataImage, links: Connectivity, is_controller: bool, now: float) -> Resign | None:
        """Update `ignored`, and return the command to propose, if any."""
        slow = [(broker, state.round_trip or 0.0) for broker, state in links.heartbeat_links().items() if state.slow]
        # With several slow links, roles could move back and forth between their brokers.
        if not is_controller or len(slow) != 1:
            self.ignored = None
            return None
        [(broker, round_trip)] = slow
        if broker != self.ignored:
            self.ignored = None
        if now < self._due_at or (self.ignored is None and round_trip < LEASE_SECONDS - BROKER_HEARTBEAT_SECONDS):
            return None
        self._due_at = now + RECHECK_SECONDS
        hosted = [
            state for topic in image.topics_by_id.values() for state in topic.partitions if broker in state.replicas
        ]
        spare = [
            state for state in hosted if len(set(state.isr) - image.impaired - {broker}) >= image.min_insync(state)
        ]
        self.ignored = broker if len(spare) == len(hosted) else None
        led = [PartitionAtEpoch(*state.id, state.leader_epoch) for state in spare if state.leader == broker]
        # Below `LEASE_SECONDS`, the broker still holds its lease some of the time.
        return Resign(broker, led[:MAX_PARTITIONS_PER_COMMAND]) if led and round_trip >= LEASE_SECONDS else None
