"""Throttle and track replication to new replicas, which are those that a reassignment is adding (A8).

A push is a message in which a leader sends batches to a follower.
"""

from __future__ import annotations

from weakref import WeakValueDictionary

from flyq.metadata.image.image import MetadataImage
from flyq.metadata.image.throttles import Rates, throttled_replicas
from flyq.model.ids import PartitionId
from flyq.model.limits import KIB
from flyq.model.token_bucket import Throttle

STALLED_SECONDS = 60.0
"""A new replica is reported as stuck when none of the new replicas has reduced its lag for this long."""
BURST_SECONDS = 0.06
"""A throttle saves up unused bytes for at most this long, which is enough to span two attempts to push."""
THROTTLED_PUSH_BYTES = 128 * KIB
"""The size limit of a throttled push. Small pushes keep the event loop and the peer connection free for producers."""


class NewReplicaTracker:
    """The throttles and progress shared by all new replicas that this broker pushes to.

    Progress is not tracked per partition, because a healthy partition may wait a long time while the others use up a
    throttle or connection.
    """

    def __init__(self) -> None:
        self.last_progress_at = float("-inf")
        """The last time that any new replica's lag fell below that replica's previous minimum."""
        self._throttles: WeakValueDictionary[tuple[object, int], Throttle] = WeakValueDictionary()
        self._rates: dict[tuple[PartitionId, int], Rates] = {}
        self._last_inputs: tuple[object, object] = None, None

    def update(self, image: MetadataImage, me: int) -> bool:
        """Apply newer metadata, and return whether the Kafka-style replication throttles of this broker changed."""
        if image.topics_by_id is self._last_inputs[0] and image.broker_configs is self._last_inputs[1]:
            return False
        self._last_inputs = image.topics_by_id, image.broker_configs
        before, self._rates = self._rates, throttled_replicas(image, me)
        return before != self._rates

    def throttles(self, partition: PartitionId, follower: int, rate: int) -> tuple[Throttle, ...]:
        """Return the throttles on pushes to a follower.

        `rate` is the limit in bytes per second that was given with the reassignment. If it is 0, Kafka's
        `leader.replication.throttled.*` and `follower.replication.throttled.*` settings apply instead.
        """
        if rate:
            return (self._shared_throttle("reassignment", rate),)
        if (rates := self._rates.get((partition, follower))) is None:
            return ()
        owners = zip(("leader", follower), rates, strict=True)
        return tuple(self._shared_throttle(owner, limit) for owner, limit in owners if limit is not None)

    def _shared_throttle(self, owner: object, rate: int) -> Throttle:
        return self._throttles.setdefault((owner, rate), Throttle(rate, int(rate * BURST_SECONDS)))


class NewReplica:
    """What a leader tracks for one new replica, in addition to the `Progress` that it keeps for every follower."""

    def __init__(self, tracker: NewReplicaTracker, log_end: int, now: float) -> None:
        self.flush_target = log_end
        """The offset that the replica must have flushed before it joins the ISR (A3)."""
        self.throttled = False
        self.error = ""
        """Why the leader cannot read the batches that the replica needs next (A9)."""
        self._tracker = tracker
        self._started_at = now
        self._lowest_lag = float("inf")

    def acknowledged(self, lag: int, now: float) -> None:
        """Record the lag of a replica that is neither in the ISR nor proposed for it."""
        if lag < self._lowest_lag:
            self._lowest_lag, self._tracker.last_progress_at = lag, now

    def problem(self, now: float) -> str:
        """Return why the replica is stuck, or an empty string."""
        seconds = now - max(self._started_at, self._tracker.last_progress_at)
        if self.error or seconds < STALLED_SECONDS:
            return self.error
        hint = "; the throttle may be below the produce rate" if self.throttled else ""
        return f"its lag has not fallen for {seconds:.0f} s{hint}"
