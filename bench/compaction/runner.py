"""Measures the rows of the compaction benchmark."""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager

import msgspec

from bench.compaction.plan import COMPACT, DELIVERY, PEAK, SHAPES
from bench.headline import latency
from bench.headline.brokers import Brokers, temporary_topic
from bench.headline.meter import Job, Sample
from bench.headline.plan import Row
from bench.headline.runner import Runner, alternate_workloads
from bench.options import Options
from bench.process import Child
from bench.systems.system import System

_CLIENT_SECONDS = 180
"""The time, besides a run's duration, after which a client counts as hung."""
_MAX_SECONDS = {PEAK.action: 10, DELIVERY.action: 30}
_SMOKE_DIVISOR = 100
_WARM_UP_RUNS = 2


async def measure(
    rows: Sequence[Row], options: Options, deadline: float, report: Callable[[Row, Sample | str], None]
) -> None:
    await alternate_workloads(CompactionRunner, rows, options, deadline, report)


class CompactionRunner(Runner):
    """Uses the main benchmark's brokers, failure handling and latency measurement."""

    def _time_limit(self, source: Row, rows: int) -> float:
        return self._options.seconds + (2 + _WARM_UP_RUNS) * _CLIENT_SECONDS

    async def measure_once(self, row: Row) -> Sample:
        brokers = await self._brokers(row.system)
        await self._wait_until_idle()
        seconds = min(self._options.seconds, _MAX_SECONDS.get(row.action, self._options.seconds))
        async with self._client(row, brokers, seconds) as child:
            if row.action != DELIVERY.action:
                return await _sample(child, seconds)
            await child.read_line("started", _CLIENT_SECONDS)
            sample = await self._measure_latency(row._replace(action="paced-end-to-end"), int(seconds * latency.RATE))
            os.kill(child.pid, signal.SIGTERM)
            return sample | await _sample(child, 0)

    async def _warm_up(self, kafka: System) -> None:
        """Let the JVM compile its log cleaner, and the produce and fetch paths."""
        if self._options.smoke:
            return
        for _ in range(_WARM_UP_RUNS):
            async with self._client(COMPACT, kafka, 0) as child:
                await _sample(child, 0)
        await self._measure_latency(Row(COMPACT.setup, "paced-end-to-end", "kafka"), 10 * latency.RATE)

    @asynccontextmanager
    async def _client(self, row: Row, brokers: Brokers, seconds: float) -> AsyncIterator[Child]:
        """Start a row's client on a new topic."""
        address = ",".join(brokers.addresses) if isinstance(brokers, System) else brokers.kafka_address
        keys = SHAPES[row.setup.shape].keys // (_SMOKE_DIVISOR if self._options.smoke else 1)
        async with temporary_topic(brokers, row.setup) as topic:
            job = Job(row.action, row.client, address, topic.name, 1, row.setup.shape, seconds, keys, brokers.pids)
            command = sys.executable, "-m", "bench.compaction.worker", msgspec.json.encode(job).decode()
            child = await Child.start(*command, log=self._options.directory / f"{topic.name}.log")
            try:
                yield child
            finally:
                await child.kill()


async def _sample(child: Child, seconds: float) -> Sample:
    return msgspec.json.decode(await child.read_line("sample", seconds + _CLIENT_SECONDS), type=Sample)
