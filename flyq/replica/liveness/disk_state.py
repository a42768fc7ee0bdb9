"""Decide whether this broker's disk is stalled, and when to report its state and resign as controller (B6)."""

from __future__ import annotations

from collections.abc import Iterable

from flyq.metadata.commands.commands import Command, SetDiskState, SetFeatureLevel
from flyq.metadata.image.image import MetadataImage
from flyq.model.feature_levels import DISK_STATE_LEVEL

SUSPECT_SECONDS = 0.5
"""A write that takes this long makes the disk suspect and starts probes (small test writes). A slow write does not
prove a stall, because the write may just be large."""
SLOW_PROBE_SECONDS = 0.7
"""A probe that takes this long is slow. The limit is this low because creating a partition takes about ten flushes,
which must finish within 10 s (I20)."""
SLOW_PROBES = 2
"""This many consecutive slow probes are a stall."""
HUNG_PROBE_SECONDS = 2.0
"""A single probe that takes this long is a stall."""
HUNG_WRITE_SECONDS = 5.0
"""A write that takes this long is a stall by itself, because one file can hang while the probes succeed."""
RECOVERY_SECONDS = 5.0
"""How long the disk must be fast before the stall ends, so that leadership does not move back and forth."""
REPORT_SECONDS = 0.5
"""The minimum interval between reports of the disk state."""
HANDOVER_SECONDS = 3.0
"""The minimum interval between attempts to hand the controller role to another voter."""


class StallDetector:
    """Detects a stall from the duration of writes, and of small probes that run only while the disk is suspect."""

    def __init__(self) -> None:
        self.stalled = False
        self._suspect = False
        self._slow_probes = 0
        self._probe_started: float | None = None
        self._last_slow_at = float("-inf")

    def write_finished(self, seconds: float) -> None:
        """Record the duration of a flush."""
        self._suspect |= seconds >= SUSPECT_SECONDS

    def probe_finished(self, now: float, *, failed: bool = False) -> None:
        """Record the end of the probe that `tick` requested."""
        assert self._probe_started is not None
        slow = failed or now - self._probe_started >= SLOW_PROBE_SECONDS
        self._probe_started = None
        self._slow_probes = self._slow_probes + 1 if slow else 0
        self._suspect = slow
        if slow:
            self._last_slow_at = now
            self.stalled |= self._slow_probes >= SLOW_PROBES

    def tick(self, now: float, oldest_write_age: float) -> bool:
        """Update `stalled`, and return whether to start a probe.

        `oldest_write_age` is how long the oldest unfinished write has been running. Times are in seconds.
        """
        probe_age = 0.0 if self._probe_started is None else now - self._probe_started
        if probe_age >= HUNG_PROBE_SECONDS or oldest_write_age >= HUNG_WRITE_SECONDS:
            self.stalled, self._last_slow_at = True, now
        elif probe_age < SLOW_PROBE_SECONDS and now - self._last_slow_at >= RECOVERY_SECONDS:
            self.stalled = False
        if self._probe_started is not None or not (
            self.stalled or self._suspect or oldest_write_age >= SUSPECT_SECONDS
        ):
            return False
        self._probe_started = now
        return True


class DiskReporter:
    """Keeps the disk state of this broker, whose id is `me`, up to date in the cluster metadata."""

    def __init__(self, me: int) -> None:
        self._me = me
        self._reported_at = self._handed_over_at = float("-inf")

    def report(
        self, image: MetadataImage, incarnation: int, now: float, *, full: bool, stalled: bool
    ) -> Command | None:
        """Return the command to propose, if any. Nothing is reported until every broker supports disk reports."""
        broker = image.brokers.get(self._me)
        if broker is None or broker.incarnation != incarnation or now - self._reported_at < REPORT_SECONDS:
            return None
        if (broker.disk_full, broker.disk_stalled) == (full, stalled):
            return None
        if any(other.level < DISK_STATE_LEVEL for other in image.brokers.values()):
            return None
        self._reported_at = now
        if image.feature_level < DISK_STATE_LEVEL:
            return SetFeatureLevel(DISK_STATE_LEVEL)
        return SetDiskState(self._me, incarnation, full, stalled)

    def successor(self, image: MetadataImage, voters: Iterable[int], now: float) -> int | None:
        """Return the voter that should replace this controller, whose disk is full or stalled.

        `voters` are in order of preference. Those that are fenced or impaired (a full or stalled disk) are skipped.
        """
        if now - self._handed_over_at < HANDOVER_SECONDS:
            return None
        for voter in voters:
            if voter in image.brokers and voter not in image.fenced and voter not in image.impaired:
                self._handed_over_at = now
                return voter
        return None
