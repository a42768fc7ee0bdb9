"""The plain functions that `flyq worker` and `flyq.sync` call in their threads."""

from __future__ import annotations

import itertools
import os
import signal

from bench.headline.meter import Meter
from bench.transactions.job import CopyJob
from flyq import ConsumerRecord
from flyq.sync import Producer


class PlainHandlers:
    """Starts the meter at the first record, and stops the run with SIGTERM at the last."""

    def __init__(self, job: CopyJob, meter: Meter) -> None:
        self._meter, self._output, self._last = meter, job.output, job.records
        self._numbers = itertools.count(1)  # `next` is atomic

    def handle(self, record: ConsumerRecord) -> None:
        number = next(self._numbers)
        if number == 1:
            self._meter.start()
        elif number == self._last:
            os.kill(os.getpid(), signal.SIGTERM)

    def copy(self, record: ConsumerRecord, producer: Producer) -> None:
        self.handle(record)
        producer.send(self._output, record.value, key=record.key, headers=record.headers)

    def copy_list(self, records: list[ConsumerRecord], producer: Producer) -> None:
        numbers = list(itertools.islice(self._numbers, len(records)))  # also atomic
        if numbers[0] == 1:
            self._meter.start()
        if numbers[-1] == self._last:
            os.kill(os.getpid(), signal.SIGTERM)
        producer.send_many(self._output, [(record.key, record.value, record.headers) for record in records])

    def stop_meter(self) -> None:
        """Call this once the run has made its last commit."""
        self._meter.stop(next(self._numbers) - 1)
