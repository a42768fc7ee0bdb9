"""The disk monitor's shutdown (B6)."""

from __future__ import annotations

import asyncio
import threading
from unittest.mock import Mock

from flyq.broker.cluster.disk_monitor import DiskMonitor
from flyq.metadata.image.image import MetadataImage
from flyq.replica.liveness.disk_state import DiskWaits
from tests.support.clock import ManualClock


async def test_a_hung_probe_does_not_block_the_shutdown() -> None:
    """Heartbeats and Raft stop afterwards. Until then, a failed broker would keep its roles."""
    loop, probing, responds = asyncio.get_running_loop(), asyncio.Event(), threading.Event()

    def measure_sync(probes: int) -> None:
        loop.call_soon_threadsafe(probing.set)
        responds.wait()

    node = Mock(node_id=1, disk=Mock(measure_sync=measure_sync), driver=Mock(waiting_for_space=False))
    monitor = DiskMonitor(node, ManualClock(), lambda: MetadataImage("cluster"), Mock())
    monitor.start(Mock(disk_full=False, disk_waits=lambda: DiskWaits(write=1.0)), 1)
    try:
        async with asyncio.timeout(10):
            await probing.wait()
            await monitor.stop()
    finally:
        responds.set()
