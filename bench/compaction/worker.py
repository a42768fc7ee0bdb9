"""A client process: runs the JSON job in its argument and prints the sample."""

from __future__ import annotations

import signal
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager

import msgspec

from bench.compaction.keyed_topic import Progress, Writer, configure, count_ordinary_records
from bench.compaction.plan import BACKGROUND_RATE, SHAPES
from bench.headline.meter import Job, Meter, Sample
from flyq.model.limits import MIB

_CHUNK = 1000
_POLL_SECONDS = 0.25
_KEYS_PER_SEGMENT_MIB = 32_000
"""Gives segments of about 64 MiB for 2 million keys."""
_MARKERS_PER_KEY_SET = 10
_MAX_BACKLOG_KEY_SETS = 8
"""In `sustained`, the writer waits while this many times the number of keys is not compacted."""


class Run:
    """One job. Its `records` is the number of distinct keys."""

    def __init__(self, job: Job) -> None:
        self._job = job
        self._writer = Writer(job.address, job.topic, SHAPES[job.shape]._replace(keys=job.records))
        self._progress = Progress(job.address, job.topic, self._writer.markers)
        self._meter = Meter(job)
        self._advances: list[tuple[float, int]] = []
        self._next_marker = self._marker_interval = job.records // _MARKERS_PER_KEY_SET
        self._configure({"segment.bytes": max(job.records // _KEYS_PER_SEGMENT_MIB, 1) * MIB})

    def compact(self) -> Sample:
        """Write each key twice, and only then enable compaction. Time it until the last segment is replaced."""
        job, writer = self._job, self._writer
        writer.write(2 * job.records)
        writer.mark()
        writer.flush()
        self._seal_active_segment()
        with closing(self._progress):
            self._meter.start()
            self._configure({"cleanup.policy": "compact"})
            while not self._progress.advance():
                time.sleep(_POLL_SECONDS)
            self._meter.stop(2 * job.records)
        if (count := count_ordinary_records(job.address, job.topic, writer.written)) != job.records:
            raise RuntimeError(f"{count} records remain of {job.records} keys")
        return self._meter.sample()

    def peak(self) -> Sample:
        """Write as fast as possible, without compaction."""
        self._meter.start()
        deadline = time.perf_counter() + self._job.seconds
        while time.perf_counter() < deadline:
            self._writer.write(_CHUNK)
        self._writer.flush()
        self._meter.stop(self._writer.written)
        return self._meter.sample()

    def sustained(self) -> Sample:
        """Write as fast as a limit on the backlog allows. The rate is the writer's, or compaction's if lower."""
        self._meter.start()
        deadline = time.perf_counter() + self._job.seconds
        with self._compacting():
            while time.perf_counter() < deadline or len(self._advances) < 2:
                if self._writer.written - self._progress.offset < _MAX_BACKLOG_KEY_SETS * self._job.records:
                    self._write_chunk()
                else:
                    time.sleep(0.01)
        self._meter.stop(self._writer.written)
        (began, first), (ended, last) = self._advances[0], self._advances[-1]
        sample = self._meter.sample()
        return sample | {"rate": min(sample["rate"], (last - first) / (ended - began))}

    def delivery(self) -> Sample:
        """Write at a fixed rate until SIGTERM. Print `started` once a segment has been compacted."""
        stopping, announced = threading.Event(), False
        signal.signal(signal.SIGTERM, lambda *_: stopping.set())
        rate = BACKGROUND_RATE * self._job.records / SHAPES[self._job.shape].keys
        with self._compacting():
            began = time.perf_counter()
            while not stopping.is_set():
                time.sleep(max(began + self._writer.written / rate - time.perf_counter(), 0))
                self._write_chunk()
                if self._advances and not announced:
                    announced = True
                    print("started", flush=True)
        return {"rate": self._writer.written / (time.perf_counter() - began)}

    def _configure(self, settings: dict[str, object]) -> None:
        configure(self._job.address, self._job.topic, settings)

    def _seal_active_segment(self) -> None:
        self._configure({"segment.ms": 1000})
        time.sleep(2)
        self._writer.write_marker_key()
        self._writer.flush()

    def _write_chunk(self) -> None:
        self._writer.write(_CHUNK)
        if self._writer.written >= self._next_marker:
            self._next_marker += self._marker_interval
            self._writer.mark()

    @contextmanager
    def _compacting(self) -> Iterator[None]:
        """Enable compaction, and record its advances in a thread."""
        done = threading.Event()

        def follow() -> None:
            while not done.wait(_POLL_SECONDS):
                before = self._progress.offset
                while not done.is_set() and self._progress.advance():
                    pass
                if self._progress.offset > before:
                    self._advances.append((time.perf_counter(), self._progress.offset))

        self._configure({"cleanup.policy": "compact"})
        with closing(self._progress), ThreadPoolExecutor(1) as pool:
            following = pool.submit(follow)
            try:
                yield
            finally:
                done.set()
            following.result()
        self._writer.flush()


def main() -> None:
    job = msgspec.json.decode(sys.argv[1], type=Job)
    sample = getattr(Run(job), job.action)()
    print("sample", msgspec.json.encode(sample).decode(), flush=True)


if __name__ == "__main__":
    main()
