"""The state machine that registers a broker, which must happen before it takes part in the cluster (B1).

An incarnation is a number that identifies one run of a broker. When the state machine requests a higher one, the
caller must store it durably before proposing again.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from enum import Enum

from flyq.metadata.commands.commands import BrokerEndpoint, RegisterBroker
from flyq.metadata.image.image import MetadataImage
from flyq.model.ids import PartitionId

RETRY_SECONDS = 1.0


class Stage(Enum):
    """What the caller must do next."""

    PROPOSE = "propose"
    """Send `command()`."""
    INCREASE_INCARNATION = "raise"
    """Durably store an incarnation greater than `registered_incarnation`, then call `set_incarnation`."""
    DONE = "done"
    """This broker has applied the registration of its current incarnation."""
    WAIT = "wait"
    """Call `stage` again later: the last proposal may still be applied."""


class Registration:
    """The registration attempts of one broker startup."""

    def __init__(
        self,
        broker_id: int,
        endpoints: Mapping[str, BrokerEndpoint],
        *,
        lossy: Collection[PartitionId] = (),
        damaged: Collection[PartitionId] = (),
        rack: str | None = None,
        level: int,
    ) -> None:
        self._broker_id = broker_id
        self._endpoints = dict(endpoints)
        self._lossy = sorted(lossy)
        """Partitions whose local replica may have lost records."""
        self._damaged = sorted(damaged)
        """Partitions whose local replica is corrupt."""
        self._rack = rack
        self._max_feature_level = level
        """The highest feature level that this broker supports."""
        self._incarnation = 0
        self._nonce = b""
        self._earlier_attempts: Sequence[tuple[int, bytes]] = ()
        self._proposed_at = float("-inf")
        self.registered_incarnation = 0

    def set_incarnation(self, incarnation: int, nonce: bytes, tried: Sequence[tuple[int, bytes]]) -> None:
        """Use a new incarnation and nonce, which together identify this broker's registration.

        `tried` lists the (incarnation, nonce) pairs that this broker may have registered. The controller uses them to
        detect a replaced data directory. The caller must have stored all three arguments durably.
        """
        self._incarnation, self._nonce, self._earlier_attempts = incarnation, nonce, tried
        self._proposed_at = float("-inf")

    def stage(self, image: MetadataImage, now: float) -> Stage:
        """Return the next action, given the local metadata. Returning `PROPOSE` also starts the retry delay."""
        registered = image.brokers.get(self._broker_id)
        if registered is not None and (registered.incarnation, registered.nonce) == (self._incarnation, self._nonce):
            return Stage.DONE
        if registered is not None and registered.incarnation >= self._incarnation:
            self.registered_incarnation = registered.incarnation
            return Stage.INCREASE_INCARNATION
        if now - self._proposed_at < RETRY_SECONDS:
            return Stage.WAIT
        self._proposed_at = now
        return Stage.PROPOSE

    def command(self) -> RegisterBroker:
        """Return the registration command (M1)."""
        return RegisterBroker(
            self._broker_id,
            self._incarnation,
            self._nonce,
            self._endpoints,
            rack=self._rack,
            tried=list(self._earlier_attempts),
            lossy=[(topic_id, number) for topic_id, number in self._lossy],
            damaged=[(topic_id, number) for topic_id, number in self._damaged],
            level=self._max_feature_level,
        )
