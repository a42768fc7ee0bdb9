"""Measures what a step costs the brokers."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator

import aiohttp
import msgspec

from bench.aged.cluster import AgedCluster, Failed
from bench.aged.pause_probe import Pause
from flyq.model.errors import FlyqError

_IDLE = "light traffic alone"
_REPEATS = 7
_REPEAT_SECONDS = 2.0
_LONG_SECONDS = 0.25
"""The other work comes in bursts, and the cheapest run of a shorter step usually misses them."""
_FAILURES = Failed, FlyqError, aiohttp.ClientError, OSError, EOFError


class Measurement(msgspec.Struct):
    """One step on one cluster."""

    cost: float = 0.0
    """The CPU seconds of all brokers."""
    pause: Pause | None = None
    """The longest."""
    error: str = ""
    other_work: float = 0.0
    """The CPU seconds that were subtracted from `cost`."""


class Meter:
    """Collects `measurements` by name. A step that fails is recorded, and the run continues."""

    def __init__(self, cluster: AgedCluster) -> None:
        self.measurements: dict[str, Measurement] = {}
        self._cluster = cluster
        self._idle_rate = 0.0
        self._reported_until = 0.0

    async def idle(self, seconds: float) -> None:
        """Measure the brokers' other work, which is then subtracted from each long step."""
        async with self.once(_IDLE):
            await asyncio.sleep(seconds)
        self._idle_rate = self.measurements[_IDLE].cost / seconds

    @contextlib.asynccontextmanager
    async def once(self, name: str) -> AsyncIterator[None]:
        """Measure a step that cannot be repeated."""
        with self._recording(name) as measurement:
            stop = self._start()
            yield
            measurement.cost, measurement.other_work = stop()

    async def repeat(self, name: str, step: Callable[[], Awaitable[object]]) -> None:
        """Take the cheapest of several runs, which includes the least of the brokers' other work."""
        with self._recording(name) as measurement:
            costs: list[tuple[float, float]] = []
            deadline = time.monotonic() + _REPEAT_SECONDS
            while len(costs) < 2 or (len(costs) < _REPEATS and time.monotonic() < deadline):
                stop = self._start()
                await step()
                costs.append(stop())
            measurement.cost, measurement.other_work = min(costs, key=sum)
            await asyncio.sleep(0.03)  # a pause is recorded at the next tick

    def _start(self) -> Callable[[], tuple[float, float]]:
        """Return a function that returns the `cost` and `other_work` since now."""
        began, used = time.monotonic(), self._cluster.cpu_seconds()

        def stop() -> tuple[float, float]:
            seconds = time.monotonic() - began
            other_work = self._idle_rate * seconds if seconds > _LONG_SECONDS else 0.0
            return max(0.0, self._cluster.cpu_seconds() - used - other_work), other_work

        return stop

    @contextlib.contextmanager
    def _recording(self, name: str) -> Iterator[Measurement]:
        """A pause between two steps counts for the second, so that none is left out."""
        measurement = self.measurements[name] = Measurement()
        try:
            yield measurement
        except _FAILURES as error:
            measurement.error = f"{type(error).__name__}: {error}"[:500]
        since, self._reported_until = self._reported_until, time.monotonic()
        measurement.pause = max(self._cluster.pauses(since), key=lambda pause: pause.seconds, default=None)
        pause = f", pause {measurement.pause.seconds * 1000:.0f} ms" if measurement.pause else ""
        print(f"  {name}: {measurement.error or f'{measurement.cost * 1000:.1f} ms'}{pause}", flush=True)
