"""confluent-kafka: Python bindings for librdkafka, which sends from its own threads.

The calls here block, which is harmless because this process has no other work.
"""

from __future__ import annotations

import threading
from asyncio import Future, get_running_loop
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, contextmanager
from typing import Any

from bench.options import Stop
from bench.systems.system import Client, Done, Send, Topic, Write

_POLL = 0.1
READ = 1000
"""Records that a call asks for. It waits for all of them, so the last one asks for no more than are left."""


class ConfluentClient(Client):
    """Only deliveries that fail are reported, which librdkafka recommends for throughput; `flush` waits for all."""

    name = "confluent-kafka"
    package = "confluent-kafka"
    writes = ("produce", "produce_batch")
    reads = "consume"

    async def produce(self, api: str, topic: Topic, lists: Sequence[Sequence[bytes]], stop: Stop) -> float:
        from confluent_kafka import Producer

        failed: list[Any] = []
        producer = Producer(_settings(topic, failed))
        producer.list_topics(topic.name, timeout=30)  # connections and leaders are known from here on
        send = self._send_lists if api == "produce_batch" else self._send_each
        send(producer, topic, lists, stop)
        producer.flush()
        seconds = stop.elapsed()
        _check(failed)
        return seconds

    @staticmethod
    def _send_each(producer: Any, topic: Topic, lists: Sequence[Sequence[bytes]], stop: Stop) -> None:
        name, produce, poll, turn = topic.name, producer.produce, producer.poll, 0
        stop.start()
        while stop.take(len(lists[0])):
            for value in lists[turn % len(lists)]:
                while True:
                    try:
                        produce(name, value)
                        break
                    except BufferError:
                        poll(0.001)
            poll(0)
            turn += 1

    @staticmethod
    def _send_lists(producer: Any, topic: Topic, lists: Sequence[Sequence[bytes]], stop: Stop) -> None:
        """Each list to one partition, in turns."""
        batches = [[{"value": value} for value in values] for values in lists]
        turn = 0
        stop.start()
        while stop.take(len(batches[0])):
            left = batches[turn % len(batches)]
            while left:
                # a full buffer refuses the rest of a list, and marks it; the marks must go, lists are sent again
                taken = producer.produce_batch(topic.name, left, partition=turn % topic.partitions)
                left = [one for one in left if one.pop("_error", None) is not None] if taken < len(left) else []
                producer.poll(0.001 if left else 0)
            turn += 1

    async def consume(self, topic: Topic, stop: Stop) -> tuple[float, bytes]:
        from confluent_kafka import TopicPartition

        with _consumer(topic) as consumer:
            partitions = [TopicPartition(topic.name, at, 0) for at in range(topic.partitions)]
            last = None
            stop.start()
            consumer.assign(partitions)
            while last is None or stop.more():
                if messages := consumer.consume(num_messages=min(READ, stop.limit - stop.sent), timeout=_POLL):
                    stop.sent += len(messages)
                    last = messages[-1].value()
            return stop.elapsed(), last

    @asynccontextmanager
    async def sender(self, topic: Topic) -> AsyncIterator[Send]:
        from confluent_kafka import KafkaException, Producer

        settings = {
            "bootstrap.servers": ",".join(topic.addresses),
            "acks": "all",
            "linger.ms": 0,  # these two are librdkafka's advice for low latency
            "socket.nagle.disable": True,
            "reconnect.backoff.max.ms": 100,  # else up to 10 s until it tries a broker again that was gone
            "log_level": 0,
        }
        producer = Producer(settings)
        producer.list_topics(topic.name, timeout=30)

        def send(value: bytes, done: Done) -> None:
            def delivered(error: Any, message: Any) -> None:
                done(KafkaException(error) if error else None)

            producer.produce(topic.name, value, partition=0, on_delivery=delivered)

        with _thread(lambda: producer.poll(_POLL)):
            yield send
        producer.purge()

    @asynccontextmanager
    async def writer(self, topic: Topic, partition: int) -> AsyncIterator[Write]:
        """A thread waits for the answers."""
        from confluent_kafka import Producer

        failed: list[Any] = []
        producer, loop = Producer(_settings(topic, failed)), get_running_loop()

        def wait(values: Sequence[bytes]) -> None:
            producer.produce_batch(topic.name, [{"value": value} for value in values], partition=partition)
            producer.flush()
            _check(failed)

        def write(values: Sequence[bytes]) -> Future[None]:
            return loop.run_in_executor(thread, wait, values)

        with ThreadPoolExecutor(1) as thread:
            yield write

    @asynccontextmanager
    async def receiver(self, topic: Topic, got: Callable[[bytes], None]) -> AsyncIterator[None]:
        from confluent_kafka import TopicPartition

        def poll() -> None:
            message = consumer.poll(_POLL)
            if message is not None and not message.error():
                got(message.value())

        with _consumer(topic) as consumer:
            consumer.assign([TopicPartition(topic.name, 0, 0)])
            with _thread(poll):
                yield


def _settings(topic: Topic, failed: list[Any]) -> dict[str, Any]:
    """Of a producer that only tells of errors."""
    return {
        "bootstrap.servers": ",".join(topic.addresses),
        "acks": "all",
        "delivery.report.only.error": True,
        "on_delivery": lambda error, message: failed.append(error),
    }


def _check(failed: Sequence[Any]) -> None:
    if failed:
        raise RuntimeError(f"Kafka refused {len(failed)} records, the first with {failed[0]}")


@contextmanager
def _consumer(topic: Topic) -> Iterator[Any]:
    """Reads ahead without the pause that librdkafka makes by default when its queue is full."""
    from confluent_kafka import Consumer

    settings = {
        "bootstrap.servers": ",".join(topic.addresses), "group.id": "bench", "enable.auto.commit": False,
        "fetch.queue.backoff.ms": 0,
    }  # fmt: skip
    consumer = Consumer(settings)
    consumer.list_topics(topic.name, timeout=30)
    try:
        yield consumer
    finally:
        consumer.close()


@contextmanager
def _thread(work: Callable[[], object]) -> Iterator[None]:
    """Repeats `work`, which waits by itself, until the end."""
    ended = threading.Event()

    def run() -> None:
        while not ended.is_set():
            work()

    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()
