"""The disk monitor's shutdown and handovers (B6)."""

from __future__ import annotations

import asyncio
import threading
from unittest.mock import Mock

import pytest

from flyq.broker.cluster.disk_monitor import DiskMonitor
from flyq.metadata.image.image import MetadataImage
from flyq.replica.liveness.disk_state import REPORT_WAIT_SECONDS, DiskWaits
from tests.support.clock import ManualClock
from tests.support.metadata.cluster import MetadataCluster


async def test_a_hung_probe_does_not_block_the_shutdown() -> None:
    """Heartbeats and Raft stop afterwards. Until then, a failed broker would keep its roles."""
    loop, probing, responds = asyncio.get_running_loop(), asyncio.Event(), threading.Event()

    def measure_sync(probes: int) -> None:
        loop.call_soon_threadsafe(probing.set)
        responds.wait()

    node = Mock(node_id=1, disk=Mock(measure_sync=measure_sync), driver=Mock(waiting_for_space=False))
    monitor = DiskMonitor(node, ManualClock(), lambda: MetadataImage("cluster"), lambda: DiskWaits(write=1.0), Mock())
    monitor.start(lambda: False, 1)
    try:
        async with asyncio.timeout(10):
            await probing.wait()
            await monitor.stop()
    finally:
        responds.set()


@pytest.mark.parametrize("event", ["committed", "timeout", "full"])
def test_a_controller_that_was_elected_during_a_stall_waits_for_its_report(event: str) -> None:
    cluster = MetadataCluster.at_level(6, 3)
    node = Mock(node_id=1, driver=Mock(waiting_for_space=False), successors=lambda: [2, 3])
    monitor = DiskMonitor(node, ManualClock(), lambda: cluster.image, DiskWaits, Mock())
    monitor.detector.stalled = True
    for now, leads in enumerate((False, True, True)):
        node.is_leader.return_value = leads
        monitor._report(False, 1, now)
    node.begin_transfer.assert_not_called()
    if event == "committed":
        cluster.set_disk_state(1, stalled=True)
    monitor._report(event == "full", 1, REPORT_WAIT_SECONDS if event == "timeout" else 3)
    node.begin_transfer.assert_called_once_with(2)
