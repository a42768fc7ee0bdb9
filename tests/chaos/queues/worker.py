"""A queue worker in its own process, so that it can be killed or paused.

    python -m tests.chaos.queues.worker GROUP API BOOTSTRAP JOURNAL [SETTING ...]

A job's value is its behaviour and a number. `flaky` jobs fail in half of their attempts, and `failing` ones in all.
A delayed job's value ends with `@` and its due time.
"""

from __future__ import annotations

import asyncio
import contextlib
import faulthandler
import json
import logging
import os
import random
import sys
import time
from collections import deque
from pathlib import Path

from confluent_kafka import AcknowledgeType, KafkaException, ShareConsumer

import flyq
from flyq.model import errors
from tests.chaos.queues.check import Event
from tests.chaos.transactions.worker import GAVE_UP, connect
from tests.chaos.tuning import Tuning

DELAYED, PERIODIC = "queue-delayed", "queue-periodic"
GROUPS = dict.fromkeys(("queue-native", DELAYED, PERIODIC), ("run", "iterate")) | {"queue-kafka": ("kafka", "kafka")}
"""The API of each worker of a group. The group is also the workload's name and the client id."""
TOPIC = "jobs"
TOPICS = dict.fromkeys(GROUPS, TOPIC) | {DELAYED: "delayed-jobs", PERIODIC: "periodic-jobs"}
INTERVALS = {"quick": 1, "flaky": 3}
"""The seconds between the ticks of each schedule, whose name is also its value."""
LOCK_SECONDS = 3
_ATTEMPTS = 4
_CONCURRENCY = 4
_TICK = 0.25
_log = logging.getLogger("worker")


def dead_letter_topic(group: str) -> str:
    return f"dlq.{group}"


def job_name(record: flyq.ConsumerRecord) -> bytes:
    tick = dict(record.headers).get("flyq-tick")
    return record.value if tick is None else b"%b @%b" % (record.value, tick)


class JobFailed(Exception):
    """A deliberate failure."""


def _fails(value: bytes) -> bool:
    return value.startswith(b"failing") or (value.startswith(b"flaky") and random.random() < 0.5)


class Journal:
    """Unbuffered, so that a kill loses no event."""

    def __init__(self, path: Path) -> None:
        self._name, self._file = path.stem, os.open(path, os.O_WRONLY | os.O_APPEND)

    def add(self, kind: str, value: bytes, partition: int, offset: int, at: float | None = None) -> None:
        event = Event(kind, value.decode(), partition, offset, at or time.monotonic(), self._name)
        os.write(self._file, json.dumps(event).encode() + b"\n")


def read_journal(path: Path) -> list[Event]:
    return [Event(*json.loads(line)) for line in path.read_text().split("\n")[:-1]]


class NativeWorker:
    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        # A job starts within one lock duration of its fetch or renewal (Q13). Counting ticks leaves out pauses.
        self._ticks = deque([time.monotonic()], maxlen=round(LOCK_SECONDS / _TICK) + 1)

    async def run(self, group: str, api: str, bootstrap: str, tuning: Tuning) -> None:
        schedules = [flyq.Schedule(name, TOPICS[group], name, every=seconds) for name, seconds in INTERVALS.items()]
        async with (
            contextlib.aclosing(await connect(bootstrap, group, tuning)) as client,
            client.worker(TOPICS[group], group_id=group, schedules=schedules if group == PERIODIC else ()) as worker,
        ):
            if api == "run":
                concurrency = 128 if group == DELAYED else _CONCURRENCY  # its jobs come in thousands
                options = {"concurrency": concurrency, "retry": flyq.Retry(_ATTEMPTS, "100ms..1s")}
                loops = [worker.run(self._handle, dead_letter_topic=dead_letter_topic(group), **options)]
            else:
                loops = [self._iterate(worker) for _ in range(_CONCURRENCY)]
            await asyncio.gather(self._tick(), *loops)

    async def _tick(self) -> None:
        while True:
            await asyncio.sleep(_TICK)
            self._ticks.append(time.monotonic())

    async def _handle(self, record: flyq.ConsumerRecord) -> None:
        if int((name := job_name(record)).partition(b"@")[2] or 0) > time.time() * 1000:
            self._journal.add("early", name, record.partition, record.offset)
        self._journal.add("delivered", name, record.partition, record.offset, self._ticks[0])
        await asyncio.sleep(2 * LOCK_SECONDS if record.value.startswith(b"long") else 0.01)
        if _fails(record.value):
            raise JobFailed
        self._journal.add("finished", name, record.partition, record.offset)

    async def _iterate(self, worker: flyq.Worker) -> None:
        async for job in worker:
            with contextlib.suppress(errors.InvalidRecordState, errors.RequestTimedOut):
                try:
                    await self._handle(record := job.record)
                except JobFailed:
                    await (job.release(delay=0.2) if job.attempt < _ATTEMPTS else job.reject())
                else:
                    await job.accept()
                    self._journal.add("confirmed", job_name(record), record.partition, record.offset)


def _run_kafka(group: str, bootstrap: str, journal: Journal) -> None:
    settings = {"bootstrap.servers": bootstrap, "group.id": group, "client.id": group, "reconnect.backoff.max.ms": 1000}
    consumer = ShareConsumer(settings | {"share.acknowledgement.mode": "explicit", "max.poll.records": 20})
    consumer.subscribe([TOPIC])
    while True:
        requested, accepted = time.monotonic(), []  # librdkafka does not fetch ahead of a poll
        for record in _poll(consumer):
            value, partition, offset = job = record.value(), record.partition(), record.offset()
            journal.add("delivered", *job, requested)
            if value.startswith(b"long"):
                time.sleep(LOCK_SECONDS / 3)  # This client cannot renew a lock.
            if _fails(value):  # Half are released until they reach the broker's limit.
                consumer.acknowledge(record, AcknowledgeType.REJECT if offset % 2 else AcknowledgeType.RELEASE)
            else:
                journal.add("finished", *job)
                consumer.acknowledge(record, AcknowledgeType.ACCEPT)
                accepted.append(job)
        stored = {tp.partition for tp, error in consumer.commit_sync(10).items() if error is None}
        for value, partition, offset in accepted:
            if partition in stored:
                journal.add("confirmed", value, partition, offset)


def _poll(consumer: ShareConsumer) -> list:
    while True:
        try:
            if records := list(consumer.poll(1)):
                return records
        except KafkaException as error:
            if error.args[0].fatal():
                raise
            _log.info("%s", error)


def main(group: str, api: str, bootstrap: str, path: str, *settings: str) -> None:
    """Run until killed, or until an error that faults can cause, such as a dead letter that could not be written."""
    faulthandler.enable()
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(message)s")
    journal = Journal(Path(path))
    try:
        if api == "kafka":
            _run_kafka(group, bootstrap, journal)
        else:
            asyncio.run(NativeWorker(journal).run(group, api, bootstrap, Tuning(settings)))
    except errors.FlyqError as error:
        if not (error.retriable or isinstance(error, errors.HandlerFailed | errors.OutcomeUnknown)):
            raise
        _log.info("gave up: %r", error)
        os._exit(GAVE_UP)


if __name__ == "__main__":
    main(*sys.argv[1:])
