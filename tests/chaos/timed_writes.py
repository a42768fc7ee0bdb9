"""Steady writes that measure their latency, and check each acknowledgement against the brokers' files."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import time

import flyq
from tests.chaos.service import repeated

SENDS_PER_SECOND = 20
WINDOW_SECONDS = 5.0
MIN_INSYNC = 2
"""The default for three replicas."""
_TAIL_BYTES = 1 << 17


def _holds(directory, value, tail_bytes):
    for path in directory.glob("*.log"):
        with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
            file.seek(max(path.stat().st_size - tail_bytes, 0))
            if value in file.read():
                return True
    return False


def is_replicated(directories, value):
    """Return whether `MIN_INSYNC` of these replicas have written the value. It is usually near the end of the log."""
    return any(
        sum(_holds(directory, value, tail_bytes) for directory in directories) >= MIN_INSYNC
        for tail_bytes in (_TAIL_BYTES, float("inf"))
    )


class TimedWrites:
    """Create one with `open_timed_writes`. `unreplicated` lists the records that were acknowledged too early."""

    def __init__(self, cluster, producer, tps, record_bytes):
        self.acknowledged = 0
        self.unreplicated = []
        self.tasks = []
        self._cluster, self._producer, self._record_bytes = cluster, producer, record_bytes
        self._tps = itertools.cycle(tps)

    async def p90(self):
        """Write for `WINDOW_SECONDS`, and return the p90 in seconds. An unacknowledged record counts with its age."""
        sends = []
        for _ in range(int(WINDOW_SECONDS * SENDS_PER_SECOND)):
            self.tasks.append(task := asyncio.create_task(self._send(next(self._tps))))
            sends.append((time.monotonic(), task))
            await asyncio.sleep(1 / SENDS_PER_SECOND)
        waits = sorted((task.result() if task.done() else time.monotonic()) - begin for begin, task in sends)
        return waits[len(waits) * 9 // 10]

    async def _send(self, tp):
        value = os.urandom(self._record_bytes)
        written = await repeated(lambda: self._producer.send_and_wait(tp.topic, value, partition=tp.partition))
        acknowledged_at = time.monotonic()
        self.acknowledged += 1
        if not is_replicated([node.data / str(tp) for node in self._cluster.brokers.values()], value):
            self.unreplicated.append(f"offset {written.offset} of {tp}")
        return acknowledged_at


@contextlib.asynccontextmanager
async def open_timed_writes(context, step, tps, record_bytes):
    """Yield the writes. On exit, record a violation if any was acknowledged on too few replicas."""
    async with flyq.connect(context.cluster.bootstrap, client_id="probe") as client, client.producer() as producer:
        writes = TimedWrites(context.cluster, producer, tps, record_bytes)
        try:
            yield writes
        finally:
            context.log(f"checked the replicas of {writes.acknowledged} acknowledged records")
            if found := writes.unreplicated:
                text = f"acknowledged on fewer than {MIN_INSYNC} replicas: {len(found)}, the first: {found[0]}"
                context.violation(f"{step}: {text}")
            for task in writes.tasks:
                task.cancel()
            await asyncio.gather(*writes.tasks, return_exceptions=True)
