"""Applications whose lag alone would mislead. Each has a group and a topic of the same name."""

from __future__ import annotations

import asyncio
import contextlib
import time

from confluent_kafka import Consumer, TopicPartition

import flyq

AHEAD = "dated-ahead"
"""Its producer's clock is two hours ahead."""
NEW = ("history-group", "history-queue")
"""They work through more old records than they can finish during a test."""
HEALTHY = ("idle-partition", "some-jobs-fail")
FAULTY = {
    "unread-partition": "does not read unread-partition-1",
    "foreign-offset": "beyond the end of foreign-offset-0",
    "all-jobs-fail": "jobs that keep failing",
}
"""The text of each one's notice."""

_HISTORY_RECORDS = 5_000
_SECONDS_PER_RECORD = 0.25


class MisleadingApplications:
    """`start` runs the healthy applications, and `add_faulty` the others."""

    def __init__(self, broker, client):
        self._broker, self._client = broker, client
        self._tasks, self._killable = [], []
        self._hung = False

    async def start(self):
        topics = {name: {} for name in (AHEAD, *NEW, *HEALTHY, *FAULTY)}
        await self._client.admin.create_topics(
            topics | {name: {"num_partitions": 2} for name in topics if name.endswith("partition")}
        )
        async with self._client.producer() as producer:
            for topic in NEW:
                for _ in range(_HISTORY_RECORDS):
                    await producer.send(topic, b"v", timestamp=int((time.time() - 86_400) * 1000))
            for topic in ("some-jobs-fail", "all-jobs-fail"):
                await producer.send_many(topic, [b"fail"] * 3)
            await producer.send("idle-partition", b"from before the group", partition=1)
        self._killable = _run(self._read_ahead(), self._read_history(), self._work("history-queue", _work_slowly))
        self._tasks = _run(
            self._produce(), self._read_first_partition("idle-partition"), self._work("some-jobs-fail", _fail_if_asked)
        )

    async def add_faulty(self):
        def commit():  # FlyQ's own client refuses such an offset
            settings = {"bootstrap.servers": self._broker.kafka_address, "group.id": "foreign-offset"}
            with contextlib.closing(Consumer(settings)) as consumer:
                consumer.commit(offsets=[TopicPartition("foreign-offset", 0, 1_000)], asynchronous=False)

        await asyncio.to_thread(commit)
        self._tasks += _run(self._read_first_partition("unread-partition"), self._work("all-jobs-fail", _fail_if_asked))

    async def _produce(self):
        async with self._client.producer() as producer:
            while True:
                await producer.send(AHEAD, b"v", timestamp=int((time.time() + 7_200) * 1000))
                await producer.send("some-jobs-fail", b"v")
                for topic, partition in (("idle-partition", 0), ("unread-partition", 0), ("unread-partition", 1)):
                    await producer.send(topic, b"v", partition=partition)
                for topic in NEW if self._hung else ():
                    await producer.send_many(topic, [b"v"] * int(10 / _SECONDS_PER_RECORD))
                await asyncio.sleep(1)

    async def _read_ahead(self):
        async with self._client.consumer(AHEAD, group_id=AHEAD, enable_auto_commit=False) as consumer:
            while not self._hung:
                await consumer.getone()
                await consumer.commit()
            await asyncio.Event().wait()

    async def _read_history(self):
        settings = {"group_id": "history-group", "auto_offset_reset": "earliest", "enable_auto_commit": False}
        async with self._client.consumer("history-group", **settings) as consumer:
            while True:
                await _work_slowly(await consumer.getone())
                await consumer.commit()

    async def _read_first_partition(self, name):
        first = flyq.TopicPartition(name, 0)
        async with self._client.consumer(partitions=[first], group_id=name, enable_auto_commit=False) as consumer:
            while True:
                await consumer.getone()
                await consumer.commit()

    async def _work(self, name, handler):
        options = {"retry": flyq.Retry(attempts=1_000, backoff="1s..1s"), "dead_letter_topic": None}
        async with self._client.worker(name, group_id=name) as worker:
            await worker.run(handler, concurrency=1, **options)

    def check_running(self):
        assert [task.result() for task in (*self._tasks, *self._killable) if task.done()] == []

    def hang(self):
        """Make `AHEAD` hang. Those in `NEW` keep working, but no longer gain on their producer."""
        self._hung = True

    def kill(self):
        for task in self._killable:
            task.cancel()

    async def aclose(self):
        for task in (*self._tasks, *self._killable):
            task.cancel()
        await asyncio.gather(*self._tasks, *self._killable, return_exceptions=True)


def _run(*coroutines):
    return [asyncio.create_task(coroutine) for coroutine in coroutines]


async def _work_slowly(_):
    await asyncio.sleep(_SECONDS_PER_RECORD)


async def _fail_if_asked(record):
    if record.value == b"fail":
        raise ConnectionError
