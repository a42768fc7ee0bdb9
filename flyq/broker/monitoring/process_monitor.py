"""Monitors event loop lag, garbage collection pauses, free disk space, slow clients and process resources."""

from __future__ import annotations

import asyncio
import gc
import logging
from collections.abc import Iterable
from concurrent.futures import Executor

from flyq.broker.monitoring.recent_metrics import RecentHistogram
from flyq.broker.monitoring.slow_clients import SlowClientEvictor
from flyq.broker.telemetry import BrokerMetrics
from flyq.host import process
from flyq.host.clock import stopwatch
from flyq.host.concurrency.tasks import reporting_failures
from flyq.net.registry import ConnectionRegistry
from flyq.storage.datadir.disk_reserve import DiskReserve
from flyq.telemetry.exposition import Snapshot
from flyq.telemetry.metrics import single_snapshot

_log = logging.getLogger("flyq.broker")

_TICK_SECONDS = 0.5
_DISK_CHECK_INTERVAL_SECONDS = 1.0


class ProcessMonitor:
    """Call `start` and `stop` on the event loop. To collect metrics, call `prepare` and then `snapshots`."""

    def __init__(
        self, metrics: BrokerMetrics, workers: Executor, registry: ConnectionRegistry, disk_reserve: DiskReserve
    ) -> None:
        self._metrics = metrics
        self._workers = workers
        self._disk_reserve = disk_reserve
        self._loop = asyncio.get_running_loop()
        self._slow_clients = SlowClientEvictor(registry)
        self._clients = registry.clients
        self._timer: asyncio.TimerHandle | None = None
        self._disk_due = 0.0
        self._disk_check: asyncio.Future[None] | None = None
        self._gc_started_at = 0.0
        self._process_stats: dict[str, float] = {}
        self.recent_fsync, self.recent_loop_lag = RecentHistogram(metrics.fsync), RecentHistogram(metrics.loop_lag)
        self.disk: tuple[int, int] | None = None
        """The free and total bytes of the disk, or None until they have been read."""

    def start(self) -> None:
        gc.callbacks.append(self._on_gc)
        self._schedule_tick()

    def stop(self) -> None:
        if self._timer is not None:
            gc.callbacks.remove(self._on_gc)
            self._timer.cancel()
            self._timer = None

    def _schedule_tick(self) -> None:
        self._timer = self._loop.call_later(_TICK_SECONDS, self._on_tick, self._loop.time() + _TICK_SECONDS)

    def _on_tick(self, due: float) -> None:
        now = self._loop.time()
        with reporting_failures("flyq-process-monitor"):
            self._metrics.loop_lag.observe(max(0.0, now - due))
            self.recent_fsync.tick(now)
            self.recent_loop_lag.tick(now)
            self._slow_clients.evict_stalled(now)
            self._clients.tick(now)
            # Start no new check while one is running, so that a hung disk blocks at most one worker.
            if now >= self._disk_due and (self._disk_check is None or self._disk_check.done()):
                self._disk_due = now + _DISK_CHECK_INTERVAL_SECONDS
                self._disk_check = self._loop.run_in_executor(self._workers, self._read_disk_usage)
        self._schedule_tick()

    def _on_gc(self, phase: str, info: dict[str, int]) -> None:
        """Time a garbage collection. This runs in any thread, but needs no lock because collections never overlap."""
        if phase == "start":
            self._gc_started_at = stopwatch()
        else:
            self._metrics.gc_pauses[info["generation"]].observe(stopwatch() - self._gc_started_at)

    def _read_disk_usage(self) -> None:
        """Read the free space. This runs in a worker, because it can hang on a broken disk."""
        try:
            usage = self._disk_reserve.refresh()
        except OSError as error:
            _log.warning("cannot read the free space of the data directory: %s", error)
            return
        self.disk = usage.free, usage.total

    async def prepare(self) -> None:
        """Read the process statistics in a worker, and the disk usage if it is not yet known."""
        if self.disk is None:
            await self._loop.run_in_executor(self._workers, self._read_disk_usage)
        self._process_stats = await self._loop.run_in_executor(self._workers, process.process_metrics)

    def snapshots(self) -> Iterable[Snapshot]:
        """Return the process metrics as of the last `prepare`."""
        return [single_snapshot(f"process_{name}", number) for name, number in self._process_stats.items()]
