"""The job of a client process, and the measurement of its timed sections."""

from __future__ import annotations

import gc
import itertools
import os
import time
from collections.abc import Iterator
from pathlib import Path

import msgspec

from bench.headline.records import CHUNK, SHAPES, Record, make_chunks
from bench.process import CompilerClock, cpu_seconds, memory_mib

Sample = dict[str, float]
"""The metrics of one run."""


class Job(msgspec.Struct, frozen=True):
    """One run of one client. `records` is a producer's maximum, or the number of records in a consumer's topic."""

    action: str
    client: str
    address: str
    topic: str
    partitions: int
    shape: str
    seconds: float
    records: int
    broker_pids: list[int]

    @property
    def compression(self) -> str:
        return "zstd" if "zstd" in SHAPES[self.shape] else "none"


class Meter:
    """Sums time, CPU time and records between `start` and `stop`."""

    def __init__(self, job: Job) -> None:
        self._job = job
        self._chunks = make_chunks(job.shape) if job.action == "produce" else []
        self._start_times = (0.0, 0.0, 0.0, 0.0)
        self._totals = [0.0, 0.0, 0.0, 0.0]
        self._compilers = CompilerClock(job.broker_pids)
        self._deadline = 0.0
        self._records = 0
        gc.freeze()  # an application would not keep the pregenerated records for the collector to scan
        Path("/proc/self/clear_refs").write_text("5")  # resets the peak resident size
        self._initial_memory = memory_mib(os.getpid())

    def _clocks(self) -> tuple[float, float, float, float]:
        """Return the wall time, and the CPU time of this process, the brokers and their JIT compilers."""
        brokers = sum(map(cpu_seconds, self._job.broker_pids))
        return time.perf_counter(), time.process_time(), brokers, self._compilers.seconds()

    def start(self) -> None:
        self._start_times = self._clocks()
        self._deadline = self._start_times[0] + self._job.seconds - self._totals[0]

    def stop(self, records: int = 0) -> None:
        """Stop the clock, and add `records` that `chunks` and `checkpoint` did not count."""
        self._records += records
        for index, now in enumerate(self._clocks()):
            self._totals[index] += now - self._start_times[index]

    def chunks(self) -> Iterator[list[Record]]:
        """Start the clock and yield records to send until the run is over."""
        self.start()
        for chunk in itertools.cycle(self._chunks):
            self._records += len(chunk)
            yield chunk
            if time.perf_counter() >= self._deadline or self._records >= self._job.records:
                return

    def groups(self) -> Iterator[str]:
        """Yield a new group ID for each pass over the topic until the run is over."""
        for number in itertools.count():
            if self._totals[0] >= self._job.seconds or (number and self._job.seconds < 1):  # a smoke run makes one pass
                return
            yield f"bench-{os.getpid()}-{number}"

    def checkpoint(self, count: int) -> int:
        """Record that a pass has read `count` records; return the count at which to call again, or 0 at its end.

        A pass first calls this after one record, which starts the clock, so joining the group is not timed.
        """
        if count == 1:
            self.start()
        elif count >= self._job.records or time.perf_counter() >= self._deadline:
            self.stop()
            self._records += count - 1
            return 0
        return min(count + CHUNK, self._job.records)

    def sample(self) -> Sample:
        seconds, client, broker, compilers = self._totals
        return {
            "records": self._records,
            "seconds": seconds,
            "rate": self._records / seconds,
            "client_cpu": client / self._records * 1e6,
            "broker_cpu": broker / self._records * 1e6,
            "compiler_cores": compilers / seconds,
            "memory": memory_mib(os.getpid(), "VmHWM") - self._initial_memory,
        }


def verify(count: int, offsets: int) -> None:
    """Raise `RuntimeError` unless the sum of the partitions' offsets matches the records that a client counted."""
    if count != offsets:
        raise RuntimeError(f"the client counted {count} records, but the offsets add up to {offsets}")
