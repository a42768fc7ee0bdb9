"""Watch a broker's disk and, in a cluster, report its state to the controller (B6).

If the controller's own disk is full or stalled, the controller transfers Raft leadership to another broker.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from flyq.host.clock import Clock
from flyq.host.concurrency.tasks import start_loop
from flyq.metadata.commands.commands import Command
from flyq.metadata.image.image import MetadataImage
from flyq.raft.node import ClusterNode
from flyq.replica.liveness.disk_state import SUSPECT_SECONDS, DiskReporter, DiskWaits, SlowReadDetector, StallDetector

_log = logging.getLogger("flyq.broker")

TICK_SECONDS = 0.25


class DiskMonitor:
    """Checks the disk periodically on the event loop, from the broker's registration until `stop`."""

    def __init__(
        self,
        node: ClusterNode,
        clock: Clock,
        image: Callable[[], MetadataImage],
        disk_waits: Callable[[], DiskWaits],
        propose: Callable[[Command], None] | None,
    ) -> None:
        """`disk_waits` returns how long the replicas' unfinished disk operations have taken.

        `propose` is None for a standalone broker, which has no roles to hand over.
        """
        self.reads = SlowReadDetector()
        self.detector = StallDetector()
        self._disk_waits = disk_waits
        self._node, self._clock, self._image, self._propose = node, clock, image, propose
        self._reporter = DiskReporter(node.node_id)
        # Probes (small test writes) get their own thread, because a hung disk also blocks the shared worker threads.
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="flyq-disk-probe")
        self._probe_result: asyncio.Future[tuple[float, float | None]] | None = None
        self._task: asyncio.Task[None] | None = None

    def start(self, is_full: Callable[[], bool], incarnation: int) -> None:
        """Begin to watch the disk. `is_full` returns whether records are refused for lack of space."""
        self._task = start_loop("flyq-disk-monitor", self._run, is_full, incarnation)

    async def stop(self) -> None:
        """Stop watching, and wait briefly for a running probe. Idempotent."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)
        if self._probe_result is not None:
            # Heartbeats and Raft stop only after this method returns, so a long wait would delay failover.
            await asyncio.wait((self._probe_result,), timeout=SUSPECT_SECONDS)
        self._thread.shutdown(wait=False)

    async def _run(self, is_full: Callable[[], bool], incarnation: int) -> None:
        while True:
            before = self._clock.monotonic()
            await asyncio.sleep(TICK_SECONDS)
            now = self._clock.monotonic()
            self.detector.timer_fired(now - before - TICK_SECONDS)
            # Skip the check if the sleep ended late: after a process pause, completed writes still look pending.
            if now - before < TICK_SECONDS + SUSPECT_SECONDS:
                waits = self._disk_waits()
                self._check_writes(waits, now)
                self._check_reads(waits, now)
            self._report(is_full(), incarnation, now)

    def _check_reads(self, waits: DiskWaits, now: float) -> None:
        was_slow = self.reads.slow
        self.reads.tick(now, waits.read - self.detector.cpu_delay)
        if self.reads.slow and not was_slow:
            _log.warning("reads from the disk are hung or very slow", extra={"fields": {"event": "slow_reads"}})

    def _check_writes(self, waits: DiskWaits, now: float) -> None:
        detector, was_stalled = self.detector, self.detector.stalled
        if self._probe_result is not None and self._probe_result.done():
            detector.probe_finished(*self._probe_result.result())
            self._probe_result = None
        # Count a stalled Raft write as a write of `SUSPECT_SECONDS`, the age at which the detector starts probes.
        if self._node.status().writer_stalled and not self._node.driver.waiting_for_space:
            waits = waits._replace(write=max(waits.write, SUSPECT_SECONDS))
        if detector.tick(now, waits):
            self._probe_result = asyncio.get_running_loop().run_in_executor(self._thread, self._probe)
        if detector.stalled and not was_stalled:
            _log.error(
                "the disk is hung or very slow; other brokers will take over this broker's roles where they can",
                extra={"fields": {"event": "disk_stalled"}},
            )
        elif was_stalled and not detector.stalled:
            _log.warning("the disk has recovered", extra={"fields": {"event": "disk_recovered"}})

    def _probe(self) -> tuple[float, float | None]:
        """Return when the probe ended, and the seconds that its flush took, or None if it failed. Blocks."""
        try:
            seconds = self._node.disk.measure_sync(probes=1)
        except OSError:
            return self._clock.monotonic(), None
        return self._clock.monotonic(), seconds

    def _report(self, is_full: bool, incarnation: int, now: float) -> None:
        if self._propose is None:
            return
        image, stalled = self._image(), self.detector.stalled
        full = is_full or self._node.driver.waiting_for_space
        command = self._reporter.report(image, incarnation, now, full=full, stalled=stalled)
        if command is not None:
            self._propose(command)
        if stalled and not self._node.is_leader():
            self._reporter.stalled_as_follower(now)
        if (full or stalled) and self._node.is_leader():
            successor = self._reporter.successor(image, self._node.successors(), now)
            if successor is not None:
                _log.warning(
                    "broker %d takes over as the controller, because this broker's disk is impaired", successor
                )
                self._node.begin_transfer(successor)
