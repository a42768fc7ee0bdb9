"""Exchange delay reports (B12), name slow brokers (B13) and, on the controller, demote one (B14).

The reports also carry suspensions (B15) and planned stops (B16).
A REPORT_DELAYS request is a `DelayReport` in JSON, and its response is empty.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable
from random import Random

import msgspec

from flyq.broker.cluster.cluster_consensus import Calls
from flyq.broker.cluster.control_plane import ControlPlaneContext
from flyq.broker.cluster.peer_dispatcher import CallResponse
from flyq.host.clock import process_time
from flyq.host.concurrency.tasks import start_loop
from flyq.metadata.commands.commands import Command
from flyq.metadata.image.image import MetadataImage
from flyq.model.errors import FlyqError, InvalidRequest
from flyq.model.slow_broker import CANCELLED
from flyq.raft.node import ClusterNode
from flyq.replica.core.state import ReplicationState
from flyq.replica.demotion.delay_report import (
    REPORT_SECONDS,
    DelayReport,
    DelayReporter,
    Suspension,
    Usage,
    timer_seconds,
)
from flyq.replica.demotion.demoter import Demoter
from flyq.replica.demotion.detector import SlowBrokerDetector
from flyq.replica.demotion.planned_stops import PlannedStops, awaited_brokers
from flyq.replica.demotion.suspensions import Suspensions
from flyq.replica.driver import ReplicationDriver
from flyq.replica.liveness.connectivity import Connectivity
from flyq.replica.peers.calls import Method

_log = logging.getLogger("flyq.broker")


class SlowBrokerMonitor:
    """Runs from the broker's registration until `stop`. `calls` must not wait behind records (B10).

    `replication` returns None until the replicas start.
    """

    def __init__(
        self,
        context: ControlPlaneContext,
        node: ClusterNode,
        calls: Calls,
        connectivity: Callable[[], Connectivity],
        replication: Callable[[], ReplicationDriver | None],
        propose: Callable[[Command], None],
    ) -> None:
        self.reporter, self.detector = DelayReporter(), SlowBrokerDetector()
        self._context, self._node, self._calls = context, node, calls
        self._connectivity, self._replication, self._propose = connectivity, replication, propose
        self._suspensions, self._stops = Suspensions(), PlannedStops()
        self._demoter = Demoter(context.broker_id, self._suspensions)
        self._measured = DelayReport()
        self._is_stopping = False
        self._tasks: set[asyncio.Task[None]] = set()

    def start(self) -> None:
        self._tasks.add(start_loop("flyq-slow-broker-monitor", self._run))

    async def stop(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def metadata_changed(self) -> None:
        """Show the detector every change. Between two timers, it could miss a demotion and its cancellation."""
        if (driver := self._replication()) is not None:
            self.detector.observe(driver.shared.image, self._context.clock.monotonic())

    def suspension(self, broker: int) -> Suspension | None:
        """See `ControlPlane.suspension`."""
        if not self._context.auto_demote:
            return None
        return self._suspensions.active(self._context.clock.monotonic()).get(broker)

    async def suspend(self, broker: int, seconds: float) -> None:
        """Suspend a broker's automatic demotion. Waits for the other brokers, in case this one is stopped next."""
        if (driver := self._replication()) is not None:
            now = self._context.clock.monotonic()
            self._suspensions.suspend(driver.shared.image, broker, seconds, CANCELLED, now)
            if sending := self._send_report(driver.shared, now):
                await asyncio.wait(sending)

    def announce_stop(self) -> set[int]:
        """See `ControlPlane.announce_stop`."""
        if (driver := self._replication()) is None:
            return set()
        shared, now = driver.shared, self._context.clock.monotonic()
        if not self._is_stopping:
            self._is_stopping = True
            self._stops.record(shared.me, shared.incarnation)
            self._send_report(shared, now)
        self._readmit(driver, now)
        return awaited_brokers(shared.image, shared.me, shared.stopping, shared.demotion_cancelled)

    async def respond(self, peer: int, body: bytes, payload: memoryview) -> CallResponse:
        """Handle REPORT_DELAYS. Raises `InvalidRequest`."""
        try:
            report = msgspec.json.decode(body, type=DelayReport)
        except (msgspec.DecodeError, RecursionError) as error:
            raise InvalidRequest(f"invalid delay report: {error}") from None
        now = self._context.clock.monotonic()
        self.detector.record(peer, report, now)
        self._suspensions.merge(report.suspensions, now)
        self._stops.record(peer, report.stopping)
        return b"", ()

    async def _run(self) -> None:
        clock, rng = self._context.clock, Random()
        report_at = clock.monotonic()
        while True:
            seconds = timer_seconds(rng)
            due = clock.monotonic() + seconds
            await asyncio.sleep(seconds)
            now = clock.monotonic()
            self.reporter.loop_lags.add(max(0.0, now - due))
            if (driver := self._replication()) is None:
                continue
            shared = driver.shared
            self.detector.observe(shared.image, now)
            self._readmit(driver, now)
            if now >= report_at:
                # Late timers must not slow the checks, and a pause must not cause a burst of them.
                report_at = max(report_at + REPORT_SECONDS, now + REPORT_SECONDS / 2)
                self._report(shared, now)
                self._check(now)
            self._act(shared.image, now)

    def _readmit(self, driver: ReplicationDriver, now: float) -> None:
        driver.readmit(self._stops.brokers(driver.shared.image), self._suspensions.cancelled(now))

    def _report(self, shared: ReplicationState, now: float) -> None:
        usage = Usage(process_time(), *self._context.client_bytes())
        self._measured = self.reporter.report(shared, self._connectivity(), usage, now)
        self.detector.record(shared.me, self._measured, now)
        self._send_report(shared, now)

    def _send_report(self, shared: ReplicationState, now: float) -> list[asyncio.Task[None]]:
        """Send the last measurements to the other brokers. Returns the calls to those that are not fenced."""
        report = msgspec.structs.replace(
            self._measured,
            suspensions=self._suspensions.report(now),
            stopping=shared.incarnation if self._is_stopping else None,
        )
        body, calls = msgspec.json.encode(report), []
        for peer, broker in shared.image.brokers.items():
            if peer != shared.me:
                task = asyncio.create_task(self._send(peer, body), name="flyq-delay-report")
                self._tasks.add(task)
                task.add_done_callback(self._tasks.discard)
                if not broker.fenced:
                    calls.append(task)
        return calls

    async def _send(self, peer: int, body: bytes) -> None:
        with contextlib.suppress(FlyqError):  # the next report replaces a lost one
            await self._calls.call(peer, Method.REPORT_DELAYS, body, timeout=REPORT_SECONDS)

    def _check(self, now: float) -> None:
        before = set(self.detector.slow)
        self.detector.check(now)
        after = self.detector.slow
        for broker in sorted(after.keys() - before):
            cause, extra = after[broker].cause, {"fields": {"event": "slow_broker", "peer": broker}}
            _log.warning("broker %d is much slower than the others; likely cause: %s", broker, cause, extra=extra)
        for broker in sorted(before - after.keys()):
            _log.info("broker %d is no longer slow", broker)

    def _act(self, image: MetadataImage, now: float) -> None:
        if not self._node.is_leader():
            self._demoter.record_following(now)
            return
        if (moved_to := self.detector.delay_moved_to(now)) is not None and self._demoter.back_off(image, now):
            _log.warning("automatic demotion is suspended, because it only moved the delay to broker %d", moved_to)
        slow = self.detector.slow if self._context.auto_demote else {}
        if (command := self._demoter.command(image, slow, now)) is not None:
            self._propose(command)
        if (successor := self._demoter.successor(image, self._node.successors(), now)) is not None:
            _log.warning("broker %d takes over as the controller, because this broker is demoted", successor)
            self._node.begin_transfer(successor)
