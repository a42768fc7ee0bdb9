"""The timed loops of confluent-kafka."""

from __future__ import annotations

import gc
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any

from bench.headline.meter import Meter, Sample
from bench.headline.records import CHUNK, Record
from bench.stats import latency_ms
from bench.transactions.job import CopyJob, verify_copy
from bench.transactions.plan import AT_LEAST_ONCE_ACTIONS, BULK_ACTIONS, COMMIT_SECONDS

_TIMEOUT_SECONDS = 60
_LOW_LATENCY = {"linger.ms": 0, "socket.nagle.disable": True, "retry.backoff.ms": 1}
_THROUGHPUT = {"delivery.report.only.error": True, "retry.backoff.ms": 1}
_SKEWED_INPUT = {"fetch.wait.max.ms": 50}
"""A fetch for only the finished partitions could otherwise delay the others by 500 ms."""


def measure(job: CopyJob, meter: Meter) -> Sample:
    """Run each worker in a thread. The figures are meaningful only for one; several warm up the JVMs."""
    producer = _producer(job, {"enable.idempotence": True})
    for key, value, headers in job.input:
        _produce(producer, job.topic, key, value, headers)
    producer.flush()
    gc.freeze()
    durations: list[float] = []
    with ThreadPoolExecutor(job.workers) as threads:
        results = list(threads.map(lambda name: _copy(job, name, meter, durations), job.groups))
    counts = [count for count, _ in results]
    gc.disable()  # the timed part is over, and collections would take most of the check's time
    verify_copy(job, counts, [offset for _, offset in results], _read(job, sum(counts)) if job.sends else [])
    return meter.sample() | (latency_ms(durations) if job.action == "single" else {})


def _producer(job: CopyJob, settings: dict[str, Any]) -> Any:
    from confluent_kafka import Producer

    producer = Producer({"bootstrap.servers": job.address, "log_level": 3} | settings)
    producer.list_topics(timeout=_TIMEOUT_SECONDS)  # otherwise it looks up a new topic only after a second
    return producer


def _consumer(job: CopyJob, group: str, settings: dict[str, Any]) -> Any:
    from confluent_kafka import Consumer

    common = {"auto.offset.reset": "earliest", "enable.auto.commit": False, "fetch.queue.backoff.ms": 10}
    return Consumer({"bootstrap.servers": job.address, "group.id": group} | common | settings)


def _produce(producer: Any, topic: str, key: bytes, value: bytes, headers: Any) -> None:
    while True:
        try:
            producer.produce(topic, value, key, headers=headers)
        except BufferError:
            producer.poll(0.001)
        else:
            return


def _copy(job: CopyJob, name: str, meter: Meter, durations: list[float]) -> tuple[int, int]:
    """Copy the input. Returns the number of records, and the sum of the committed offsets."""
    single, transactional = job.action == "single", job.action not in AT_LEAST_ONCE_ACTIONS
    identity = {"transactional.id": name} if transactional else {"enable.idempotence": True}
    producer = _producer(job, identity | (_LOW_LATENCY if single else _THROUGHPUT))
    if transactional:
        producer.init_transactions(_TIMEOUT_SECONDS)

    def copy_and_commit(limit: int) -> int:
        count, begin = 0, time.perf_counter()
        if transactional:
            producer.begin_transaction()
        while count < limit and (not count or time.perf_counter() < begin + COMMIT_SECONDS):
            messages = consumer.consume(min(limit - count, CHUNK), COMMIT_SECONDS)
            if job.sends:
                for message in messages:
                    _produce(producer, job.output, message.key(), message.value(), message.headers())
            else:
                for message in messages:
                    message.value()
            count += len(messages)
        if transactional:
            positions = consumer.position(consumer.assignment())
            producer.send_offsets_to_transaction(positions, consumer.consumer_group_metadata(), _TIMEOUT_SECONDS)
            producer.commit_transaction(_TIMEOUT_SECONDS)
        else:
            producer.flush()  # an offset may be committed only once its record's copy is stored
            consumer.commit(asynchronous=False)
        durations.append(time.perf_counter() - begin)
        return count

    with closing(_consumer(job, name, _SKEWED_INPUT if job.action in BULK_ACTIONS else {})) as consumer:
        consumer.subscribe([job.topic])
        count = copy_and_commit(1)  # joins the group, so it is not timed
        durations.pop()
        meter.start()
        deadline = time.perf_counter() + job.seconds
        while count < job.records and not (single and time.perf_counter() > deadline):
            count += copy_and_commit(1 if single else job.records - count)
        meter.stop(count - 1)
        return count, sum(max(tp.offset, 0) for tp in consumer.committed(consumer.assignment(), _TIMEOUT_SECONDS))


def _read(job: CopyJob, expected: int) -> list[Record]:
    """Return the output's committed records. A commit precedes its markers, so this waits for `expected` of them."""
    from confluent_kafka import TopicPartition

    records: list[Record] = []
    with closing(_consumer(job, "verify", {"enable.partition.eof": True})) as consumer:
        consumer.assign([TopicPartition(job.output, number, 0) for number in range(job.partitions)])
        unfinished, deadline = set(range(job.partitions)), time.perf_counter() + _TIMEOUT_SECONDS
        while (unfinished or len(records) < expected) and time.perf_counter() < deadline:
            for message in consumer.consume(CHUNK, 0.1):
                if message.error():
                    unfinished.discard(message.partition())
                else:
                    unfinished.add(message.partition())
                    records.append((message.key(), message.value(), message.headers()))
    return records
