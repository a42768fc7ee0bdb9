"""Lasting faults of one broker. Each checks that it took effect, where the system can tell."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from bench.slow_broker.clusters import Subject
from tests.chaos import shaping
from tests.support.starvation import starved

LINK_BYTES_PER_SECOND = 300_000


@asynccontextmanager
async def slow_disk(subject: Subject) -> AsyncIterator[None]:
    subject.node.inject_disk_fault("slow 0.6")
    yield
    _check_disk(subject)


@asynccontextmanager
async def spiky_disk(subject: Subject) -> AsyncIterator[None]:
    async def alternate() -> None:
        while True:
            subject.node.inject_disk_fault("slow 1")
            await asyncio.sleep(0.2)
            subject.node.inject_disk_fault()
            await asyncio.sleep(2.8)

    task = asyncio.create_task(alternate())
    try:
        yield
    finally:
        task.cancel()
    _check_disk(subject)


def _check_disk(subject: Subject) -> None:
    if not subject.node.disk_file.with_suffix(".seen").exists():
        raise RuntimeError("no flush was delayed")


@asynccontextmanager
async def starved_cpu(subject: Subject) -> AsyncIterator[None]:
    with starved(subject.pid):
        yield


@asynccontextmanager
async def packet_loss(subject: Subject) -> AsyncIterator[None]:
    with shaping.lossy(subject.network.names[subject.broker_id], 0.2) as has_dropped:
        yield
        if not has_dropped():
            raise RuntimeError("no packet was dropped")


@asynccontextmanager
async def narrow_link(subject: Subject) -> AsyncIterator[None]:
    network, broker_id = subject.network, subject.broker_id
    async with (
        shaping.limited(network.hub, f"port{broker_id}", LINK_BYTES_PER_SECOND) as has_waited,
        shaping.limited(network.names[broker_id], "eth0", LINK_BYTES_PER_SECOND),
    ):
        yield
        if not has_waited():
            raise RuntimeError("no packet had to wait")


DISK_FAULTS = {"slow-disk": slow_disk, "spiky-disk": spiky_disk}
"""These delay flushes, which Kafka does not wait for."""
FAULTS = DISK_FAULTS | {"starved-cpu": starved_cpu, "packet-loss": packet_loss, "narrow-link": narrow_link}
