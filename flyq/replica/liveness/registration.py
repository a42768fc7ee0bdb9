"""The state machine that registers a broker, which must happen before it takes part in the cluster (B1).

When it requests a new incarnation, the caller must make that durable before proposing again.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from enum import Enum

from flyq.metadata.commands.commands import BrokerEndpoint, RegisterBroker
from flyq.metadata.image.image import MetadataImage
from flyq.model.ids import PartitionId

AGAIN_SECONDS = 1.0


class Stage(Enum):
    """Where the registration stands."""

    PROPOSE = "propose"
    """Send `command()`."""
    RAISE = "raise"
    """The incarnation is too low: make one above `above` durable, call `raised`."""
    DONE = "done"
    """The Register of this life is applied here."""
    WAIT = "wait"


class Registration:
    """One start of one broker."""

    def __init__(
        self,
        broker_id: int,
        endpoints: Mapping[str, BrokerEndpoint],
        *,
        lossy: Collection[PartitionId] = (),
        damaged: Collection[PartitionId] = (),
        rack: str | None = None,
        level: int = 1,
    ) -> None:
        self._broker_id = broker_id
        self._endpoints = dict(endpoints)
        self._lossy = sorted(lossy)
        self._damaged = sorted(damaged)
        self._rack = rack
        self._level = level
        self._incarnation = 0
        self._nonce = b""
        self._tried: Sequence[tuple[int, bytes]] = ()
        self._proposed_at = float("-inf")
        self.above = 0

    def raised(self, incarnation: int, nonce: bytes, tried: Sequence[tuple[int, bytes]]) -> None:
        """This incarnation and nonce are durable, and `tried` with them."""
        self._incarnation, self._nonce, self._tried = incarnation, nonce, tried
        self._proposed_at = float("-inf")

    def stage(self, image: MetadataImage, now: float) -> Stage:
        """What is to be done, given the metadata that is applied here."""
        known = image.brokers.get(self._broker_id)
        if known is not None and (known.incarnation, known.nonce) == (self._incarnation, self._nonce):
            return Stage.DONE
        if known is not None and known.incarnation >= self._incarnation:
            self.above = known.incarnation
            return Stage.RAISE
        if now - self._proposed_at < AGAIN_SECONDS:
            return Stage.WAIT
        self._proposed_at = now
        return Stage.PROPOSE

    def command(self) -> RegisterBroker:
        """M1's command."""
        return RegisterBroker(
            self._broker_id,
            self._incarnation,
            self._nonce,
            self._endpoints,
            rack=self._rack,
            tried=list(self._tried),
            lossy=[(topic_id, number) for topic_id, number in self._lossy],
            damaged=[(topic_id, number) for topic_id, number in self._damaged],
            level=self._level,
        )
