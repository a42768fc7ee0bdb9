"""The jobs of a backlog, and the timing of the handlers that take them."""

from __future__ import annotations

import itertools
import threading
import time
from collections.abc import Iterator

from bench.headline.meter import Job, Meter, Sample
from bench.queues.plan import JOB_BYTES

_CHECK_INTERVAL = 100


def payloads(count: int) -> Iterator[bytes]:
    return ((b"%d" % number).ljust(JOB_BYTES) for number in range(count))


class Progress:
    """Measures from the first job until the backlog or the time ends. Handlers may run in any thread."""

    def __init__(self, job: Job) -> None:
        self._job, self._meter = job, Meter(job)
        self._numbers = itertools.count(1)
        self._handled: list[object] = []
        self._deadline = float("inf")
        self._finishing = threading.Lock()
        self.done = threading.Event()

    def handle(self, identity: object) -> None:
        """Count a job. `identity` distinguishes it from all others."""
        self._handled.append(identity)
        number = next(self._numbers)
        if number == 1:
            self._meter.start()
            self._deadline = time.perf_counter() + self._job.seconds
        elif (
            number == self._job.records or (number % _CHECK_INTERVAL == 0 and time.perf_counter() > self._deadline)
        ) and self._finishing.acquire(blocking=False):
            self._meter.stop(number - 1)
            self.done.set()

    def sample(self) -> Sample:
        """Raises `RuntimeError` if a job ran twice."""
        handled = self._handled.copy()
        if repeated := len(handled) - len(set(handled)):
            raise RuntimeError(f"{repeated} of {len(handled)} deliveries were repeats")
        return self._meter.sample()
