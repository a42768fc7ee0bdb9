"""The brokers whose automatic demotion is suspended (B15). Times are in seconds.

Suspensions travel in the delay reports. In the metadata they would need a new feature level, which cannot be
activated during an upgrade, when they are needed.
"""

from __future__ import annotations

from collections.abc import Mapping

from msgspec.structs import replace

from flyq.metadata.image.image import MetadataImage
from flyq.model.slow_broker import CANCELLED
from flyq.replica.demotion.delay_report import Suspension


class Suspensions:
    """One broker's knowledge. An expired suspension is kept and reported, so that it replaces an older, longer one."""

    def __init__(self) -> None:
        self._latest: dict[int, tuple[float, Suspension]] = {}
        """Each broker's suspension, and when this broker learned of it."""

    def suspend(self, image: MetadataImage, broker: int, seconds: float, reason: str, now: float) -> None:
        """Replace the broker's suspension. With 0 seconds, this ends it."""
        # The Raft index orders it after earlier suspensions, even those of which this broker has not heard.
        version = max(image.index, self._version(broker) + 1)
        self._latest[broker] = now, Suspension(version, seconds, reason)

    def merge(self, reported: Mapping[int, Suspension], now: float) -> None:
        """Adopt the newer suspensions in another broker's report. A repeated one must not extend the time."""
        for broker, suspension in reported.items():
            if suspension.version > self._version(broker):
                self._latest[broker] = now, suspension

    def report(self, now: float) -> dict[int, Suspension]:
        """Return all suspensions, each with its remaining time."""
        return {
            broker: replace(suspension, seconds=max(0.0, since + suspension.seconds - now))
            for broker, (since, suspension) in self._latest.items()
        }

    def active(self, now: float) -> dict[int, Suspension]:
        return {broker: suspension for broker, suspension in self.report(now).items() if suspension.seconds}

    def cancelled(self, now: float) -> frozenset[int]:
        """Return the brokers whose demotion an operator has recently cancelled."""
        return frozenset(broker for broker, suspension in self.active(now).items() if suspension.reason == CANCELLED)

    def _version(self, broker: int) -> int:
        return self._latest[broker][1].version if broker in self._latest else -1
