"""Check that the Raft disk has free space and is fast enough for the election timeout (RF13, RF16)."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable

from flyq.host.clock import Clock
from flyq.host.filesystem import DISK_FULL_ERRNOS, FileSystem
from flyq.model.errors import StorageFailed, StorageFull
from flyq.model.limits import RAFT_DISK_MARGIN
from flyq.model.units import format_size
from flyq.raft.store.journal import check_free_space

_log = logging.getLogger("flyq.raft")

MIN_SYNCS_PER_ELECTION_TIMEOUT = 5
"""The election timeout should be at least this many times the duration of an fsync."""
SYNC_PROBES = 3
PROBE_BYTES = 512
WARNING_INTERVAL_SECONDS = 10.0
"""The minimum interval between slow disk warnings."""


class DiskWatch:
    """Monitors the disk that holds one node's Raft directory.

    `on_sync` receives the duration of each durable write, in seconds. `on_full` is called when a write finds the disk
    full. `election_ms` is None for a sole voter, which cannot lose an election.
    """

    def __init__(
        self,
        fs: FileSystem,
        directory: str,
        clock: Clock,
        election_ms: int | None,
        on_sync: Callable[[float], None],
        on_full: Callable[[], object],
    ) -> None:
        self._fs, self._directory, self._clock = fs, directory, clock
        self.election_ms = election_ms
        self._available_bytes: int | None = None
        self._last_warning_at = float("-inf")
        self._on_sync, self.on_full = on_sync, on_full

    def reserve_space(self, size: int, unwritten: int) -> None:
        """Reserve `size` bytes for a proposal, in addition to `unwritten` queued bytes, or raise `StorageFull`.

        The measured free space is cached for one event loop iteration.
        """
        if self._available_bytes is None:
            self._available_bytes = self._free_bytes() - RAFT_DISK_MARGIN - unwritten
            asyncio.get_running_loop().call_soon(self._clear_cached_space)
        if self._available_bytes < size:
            self._available_bytes = None  # a retry must measure the free space again
            raise StorageFull(
                f"the disk of {self._directory} is full: nothing was changed; free some space and try again"
            )
        self._available_bytes -= size

    def check_snapshot(self, size: int, unwritten: int) -> None:
        """Check that a snapshot and the rewritten journal, `size` bytes in all, fit after `unwritten` queued bytes.

        Raises `StorageFull` if they do not, or `StorageFailed` if the free space cannot be read.
        """
        free = self._free_bytes()
        if free < size + unwritten + RAFT_DISK_MARGIN:
            raise StorageFull(
                f"the disk of {self._directory} has {format_size(free)} free, but a snapshot needs "
                f"{format_size(size)}; nothing was changed; free some space and try again"
            )

    def _free_bytes(self) -> int:
        try:
            return self._fs.disk_usage(self._directory).free
        except OSError as error:
            raise StorageFailed(f"{self._directory}: {error.strerror or error}; nothing was changed") from error

    def _clear_cached_space(self) -> None:
        self._available_bytes = None

    def measure_sync(self, probes: int = SYNC_PROBES) -> float:
        """Time `probes` small durable writes and return the slowest in seconds, or 0 if the disk is full.

        Blocks. Raises `OSError`.
        """
        path = f"{self._directory}/probe.tmp"
        try:
            check_free_space(self._fs, path, probes * PROBE_BYTES)
            return self._probe(path, probes)
        except StorageFull:
            return 0.0
        except OSError as error:
            if error.errno not in DISK_FULL_ERRNOS:
                raise
            return 0.0

    def _probe(self, path: str, probes: int) -> float:
        worst = 0.0
        file = self._fs.open_append(path)
        try:
            for _ in range(probes):
                started = self._clock.monotonic()
                file.append([bytes(PROBE_BYTES)])
                file.sync()
                worst = max(worst, self._clock.monotonic() - started)
        finally:
            file.close()
            self._fs.unlink(path)
        return worst

    def record_sync(self, seconds: float) -> None:
        """Report the duration of a durable write, and warn if it is long enough to disrupt elections."""
        self._on_sync(seconds)
        if self.election_ms is None:
            return
        now = self._clock.monotonic()
        if (
            seconds * MIN_SYNCS_PER_ELECTION_TIMEOUT * 1000 <= self.election_ms
            or now < self._last_warning_at + WARNING_INTERVAL_SECONDS
        ):
            return
        self._last_warning_at = now
        _log.warning(
            "syncing %s took %d ms; the election timeout (%d ms) should be %d times the sync time to avoid needless "
            "elections; use a faster disk or longer timeouts",
            self._directory,
            seconds * 1000,
            self.election_ms,
            MIN_SYNCS_PER_ELECTION_TIMEOUT,
            extra={"fields": {"event": "raft_slow_disk", "ms": round(seconds * 1000)}},
        )
