"""Exchange delay reports (B12), name a slow broker (B13) and, on the controller, demote it (B14).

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
from flyq.host.tasks import start_loop
from flyq.metadata.commands.commands import Command
from flyq.metadata.image.image import MetadataImage
from flyq.model.errors import FlyqError, InvalidRequest
from flyq.model.feature_levels import DEMOTION_LEVEL
from flyq.raft.node import ClusterNode
from flyq.replica.core.state import ReplicationState
from flyq.replica.liveness.connectivity import Connectivity
from flyq.replica.liveness.delay_report import REPORT_SECONDS, DelayReport, DelayReporter, Usage, timer_seconds
from flyq.replica.liveness.slow_broker import Demoter, SlowBrokerDetector
from flyq.replica.peers.calls import Method
from flyq.storage.datadir.created_since_0_9 import is_created_since_0_9, mark_created_since_0_9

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
        replication: Callable[[], ReplicationState | None],
        propose: Callable[[Command], None],
    ) -> None:
        self.reporter, self.detector = DelayReporter(), SlowBrokerDetector()
        self._context, self._node, self._calls = context, node, calls
        self._connectivity, self._replication, self._propose = connectivity, replication, propose
        self._demoter = Demoter(context.broker_id)
        self._created_since_0_9 = False
        self._tasks: set[asyncio.Task[None]] = set()

    async def start(self) -> None:
        if await asyncio.to_thread(is_created_since_0_9, self._context.fs, self._context.data_dir):
            self._created_since_0_9 = True
        self._tasks.add(start_loop("flyq-slow-broker-monitor", self._run))

    async def stop(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def metadata_changed(self) -> None:
        """Show the detector every change. Between two timers, it could miss a demotion and its cancellation."""
        if (shared := self._replication()) is not None:
            self.detector.observe(shared.image, self._context.clock.monotonic())

    async def respond(self, peer: int, body: bytes, payload: memoryview) -> CallResponse:
        """Handle REPORT_DELAYS. Raises `InvalidRequest`."""
        try:
            report = msgspec.json.decode(body, type=DelayReport)
        except (msgspec.DecodeError, RecursionError) as error:
            raise InvalidRequest(f"invalid delay report: {error}") from None
        self.detector.record(peer, report, self._context.clock.monotonic())
        if report.created_since_0_9 and not self._created_since_0_9:  # this broker was added, or has a new disk
            self._created_since_0_9 = True
            with contextlib.suppress(OSError, FlyqError):  # the other brokers report it again after a restart
                await asyncio.to_thread(mark_created_since_0_9, self._context.fs, self._context.data_dir)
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
            if (shared := self._replication()) is None:
                continue
            self.detector.observe(shared.image, now)
            if now >= report_at:
                # Late timers must not slow the checks, and a pause must not cause a burst of them.
                report_at = max(report_at + REPORT_SECONDS, now + REPORT_SECONDS / 2)
                self._report(shared, now)
                self._check(now)
            if self._node.is_leader():
                self._act(shared.image, now)

    def _report(self, shared: ReplicationState, now: float) -> None:
        usage = Usage(process_time(), *self._context.client_bytes())
        report = self.reporter.report(shared, self._connectivity(), usage, now)
        self.detector.record(shared.me, report, now)
        body = msgspec.json.encode(msgspec.structs.replace(report, created_since_0_9=self._created_since_0_9))
        for peer, broker in shared.image.brokers.items():
            if peer != shared.me and broker.level >= DEMOTION_LEVEL:
                task = asyncio.create_task(self._send(peer, body), name="flyq-delay-report")
                self._tasks.add(task)
                task.add_done_callback(self._tasks.discard)

    async def _send(self, peer: int, body: bytes) -> None:
        with contextlib.suppress(FlyqError):  # the next report replaces a lost one
            await self._calls.call(peer, Method.REPORT_DELAYS, body, timeout=REPORT_SECONDS)

    def _check(self, now: float) -> None:
        before = self.detector.slow
        self.detector.check(now)
        after = self.detector.slow
        if before is None and after is not None:
            extra = {"fields": {"event": "slow_broker", "peer": after.broker_id}}
            _log.warning("broker %d is much slower than the others; likely cause: %s", *after, extra=extra)
        elif before is not None and after is None:
            _log.info("broker %d is no longer slow", before.broker_id)

    def _act(self, image: MetadataImage, now: float) -> None:
        is_on = self._created_since_0_9 if self._context.auto_demote is None else self._context.auto_demote
        if (command := self._demoter.command(image, self.detector.slow if is_on else None, now)) is not None:
            self._propose(command)
        if (successor := self._demoter.successor(image, self._node.successors(), now)) is not None:
            _log.warning("broker %d takes over as the controller, because this broker is demoted", successor)
            self._node.begin_transfer(successor)
