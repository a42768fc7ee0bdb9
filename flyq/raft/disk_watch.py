"""Check that the Raft disk has free space and is fast enough for the election timeout (RF13, RF16)."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable

from flyq.host.clock import Clock
from flyq.host.filesystem import NO_ROOM, FileSystem
from flyq.model.errors import StorageFailed, StorageFull
from flyq.model.limits import RAFT_DISK_MARGIN
from flyq.model.units import format_size
from flyq.raft.store.journal import check_room

_log = logging.getLogger("flyq.raft")

SYNC_FACTOR = 5
"""The election timeout should be that many times what the disk needs for an fsync."""
SYNC_PROBES = 3
PROBE_BYTES = 512
LOG_SECONDS = 10.0
"""At most one warning in that time."""


class DiskWatch:
    """Of the folder of one node. `on_sync` hears how many seconds each durable write took. `election_ms` is None
    for a sole voter, which cannot lose an election."""

    def __init__(self, fs: FileSystem, folder: str, clock: Clock, election_ms: int | None) -> None:
        self._fs, self._folder, self._clock = fs, folder, clock
        self._election_ms = election_ms
        self._room: int | None = None
        self._logged = float("-inf")
        self.on_sync: Callable[[float], None] = lambda seconds: None
        self.on_full: Callable[[], object] = lambda: None
        """Called when a cluster member's write begins to wait for space."""

    def take_room(self, size: int, unwritten: int) -> None:
        """Count `size` bytes that are about to be proposed, behind `unwritten` ones. Raises `StorageFull`: nothing
        was done. The disk is asked once in a pass of the loop."""
        if self._room is None:
            self._room = self._free() - RAFT_DISK_MARGIN - unwritten
            asyncio.get_running_loop().call_soon(self._forget_room)
        if self._room < size:
            self._room = None  # who asks again wants a new answer
            raise StorageFull(f"the disk of {self._folder} is full: nothing was changed; free some space and try again")
        self._room -= size

    def check_snapshot(self, size: int, unwritten: int) -> None:
        """Raise `StorageFull` when a snapshot and the journal behind it, of `size` bytes together, have no room beside
        `unwritten` ones that come first; `StorageFailed` when the disk cannot say. Nothing was done."""
        free = self._free()
        if free < size + unwritten + RAFT_DISK_MARGIN:
            raise StorageFull(
                f"the disk of {self._folder} has {format_size(free)} free, but a snapshot needs {format_size(size)}; "
                "nothing was changed; free some space and try again"
            )

    def _free(self) -> int:
        try:
            return self._fs.disk_usage(self._folder).free
        except OSError as error:
            raise StorageFailed(f"{self._folder}: {error.strerror or error}; nothing was changed") from error

    def _forget_room(self) -> None:
        self._room = None

    def measure_sync(self, probes: int = SYNC_PROBES) -> float:
        """Seconds that the disk needs to make a small write durable: the worst of `probes`, or 0 without room for them.
        Blocks. Raises `OSError`."""
        path = f"{self._folder}/probe.tmp"
        try:
            check_room(self._fs, path, probes * PROBE_BYTES)
            return self._probe(path, probes)
        except StorageFull:
            return 0.0
        except OSError as error:
            if error.errno not in NO_ROOM:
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

    def judge(self, seconds: float) -> None:
        """A durable write took that long: warn when elections may fail for it."""
        self.on_sync(seconds)
        if self._election_ms is None:
            return
        now = self._clock.monotonic()
        if seconds * SYNC_FACTOR * 1000 <= self._election_ms or now < self._logged + LOG_SECONDS:
            return
        self._logged = now
        _log.warning(
            "syncing %s took %d ms; the election timeout (%d ms) should be %d times the sync time to avoid needless "
            "elections; use a faster disk or longer timeouts",
            self._folder,
            seconds * 1000,
            self._election_ms,
            SYNC_FACTOR,
            extra={"fields": {"event": "raft_slow_disk", "ms": round(seconds * 1000)}},
        )
