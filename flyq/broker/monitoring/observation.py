"""Monitors event loop lag, garbage collection pauses, free disk space, slow clients and process resources."""

from __future__ import annotations

import asyncio
import gc
import logging
from collections.abc import Iterable
from concurrent.futures import Executor

from flyq.broker.monitoring.slow_clients import SlowClientEvictor
from flyq.broker.telemetry import BrokerMetrics
from flyq.host import process
from flyq.host.clock import stopwatch
from flyq.net.registry import ConnectionRegistry
from flyq.storage.datadir.disk_reserve import DiskReserve
from flyq.telemetry.exposition import Snapshot
from flyq.telemetry.metrics import one

_log = logging.getLogger("flyq.broker")

_TICK_SECONDS = 0.5
_DISK_SECONDS = 1.0


class ProcessMonitor:
    """Call `start` and `stop` on the event loop. To collect metrics, call `prepare` and then `snapshots`."""

    def __init__(
        self, counts: BrokerMetrics, workers: Executor, registry: ConnectionRegistry, room: DiskReserve
    ) -> None:
        self._counts = counts
        self._workers = workers
        self._room = room
        self._loop = asyncio.get_running_loop()
        self._pressure = SlowClientEvictor(registry)
        self._tick: asyncio.TimerHandle | None = None
        self._disk_due = 0.0
        self._looking: asyncio.Future[None] | None = None
        self._collection_began = 0.0
        self._process: dict[str, float] = {}
        self.disk: tuple[int, int] | None = None

    def start(self) -> None:
        gc.callbacks.append(self._collecting)
        self._plan()

    def stop(self) -> None:
        if self._tick is not None:
            gc.callbacks.remove(self._collecting)
            self._tick.cancel()
            self._tick = None

    def _plan(self) -> None:
        self._tick = self._loop.call_later(_TICK_SECONDS, self._ticked, self._loop.time() + _TICK_SECONDS)

    def _ticked(self, due: float) -> None:
        now = self._loop.time()
        self._counts.loop_lag.observe(max(0.0, now - due))
        self._pressure.look(now)
        if now >= self._disk_due and (self._looking is None or self._looking.done()):  # the disk may hang
            self._disk_due = now + _DISK_SECONDS
            self._looking = self._loop.run_in_executor(self._workers, self._look_at_disk)
        self._plan()

    def _collecting(self, phase: str, info: dict[str, int]) -> None:
        """Time a garbage collection. This runs in any thread, but needs no lock because collections never overlap."""
        if phase == "start":
            self._collection_began = stopwatch()
        else:
            self._counts.gc_pauses[info["generation"]].observe(stopwatch() - self._collection_began)

    def _look_at_disk(self) -> None:
        """Read the free space. This runs in a worker, because it can hang on a broken disk."""
        try:
            usage = self._room.look()
        except OSError as error:
            _log.warning("cannot read the free space of the data directory: %s", error)
            return
        self.disk = usage.free, usage.total

    async def prepare(self) -> None:
        """Read the process statistics in a worker, and the disk usage if it is not yet known."""
        if self.disk is None:
            await self._loop.run_in_executor(self._workers, self._look_at_disk)
        self._process = await self._loop.run_in_executor(self._workers, process.numbers)

    def snapshots(self) -> Iterable[Snapshot]:
        """Return the process metrics as of the last `prepare`."""
        return [one(f"process_{name}", number) for name, number in self._process.items()]
