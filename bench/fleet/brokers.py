"""Starts FlyQ brokers for one setup."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from bench.disks import on_disk
from bench.fleet.plan import SECURE
from bench.fleet.secure import secure_flyq
from bench.flyq_cluster import FlyqCluster, running_cluster
from bench.headline.plan import Setup
from bench.options import Options


@asynccontextmanager
async def brokers_for(setup: Setup, options: Options) -> AsyncIterator[FlyqCluster]:
    """Start brokers with the setup's size, security and disk. Raises `Unavailable`."""
    start = secure_flyq if setup.shape == SECURE else running_cluster
    with on_disk(setup.disk, options._replace(nodes=setup.nodes, kafka_listener=True)) as disk_options:
        async with start(disk_options) as brokers:
            yield brokers
