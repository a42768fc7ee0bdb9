"""The transactional part of the chaos workload: an input topic, groups of workers, and readers of the output."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import logging
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence

import confluent_kafka

import flyq
from flyq.client.api import Client
from flyq.model.errors import FlyqError
from flyq.model.ids import TopicPartition
from flyq.model.messages.transaction import DescribeTransactionsRequest, DescribeTransactionsResponse
from flyq.protocol import apis
from tests.chaos.kafka_traffic import Member, close_members
from tests.chaos.transactions.check import History, Partition, Read, Write, check, last_offsets
from tests.chaos.transactions.journal import INPUT, OUTPUT, PARTITIONS, STATE
from tests.chaos.transactions.reading import read_to_end
from tests.chaos.transactions.worker import NATIVE_KINDS, SESSION_MS
from tests.chaos.transactions.workers import Workers
from tests.chaos.tuning import Tuning
from tests.support.clusters.cluster import ProcessCluster
from tests.support.clusters.racks import reader_racks

_INPUTS = [TopicPartition(INPUT, number) for number in range(PARTITIONS[INPUT])]
_OUTPUTS = [TopicPartition(topic, number) for topic in (OUTPUT, STATE) for number in range(PARTITIONS[topic])]
_INPUT_SECONDS = 0.5
_INPUT_BURST = 3
_POLL_SECONDS = 0.25
_log = logging.getLogger("librdkafka")


def _as_read(topic: str, partition: int, offset: int, key: bytes | None, value: bytes) -> Read:
    return Read(offset, Write(topic, partition, key and key.decode(), value.decode()))


async def _poll(consumer: flyq.Consumer) -> list[Read]:
    polled = await consumer.getmany(timeout_ms=500)
    return [_as_read(r.topic, r.partition, r.offset, r.key, r.value) for records in polled.values() for r in records]


async def wait_until(done: Callable[[], Awaitable[bool]], timeout: float) -> bool:
    """Return whether `done()` became true in time. The checker reports what is left undone."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeout):
            while True:
                with contextlib.suppress(FlyqError):
                    if await done():
                        return True
                await asyncio.sleep(_POLL_SECONDS)
    return False


class TransactionWorkload:
    """Create one with `open_transactions`, and call `final_check` after the faults."""

    def __init__(
        self, cluster: ProcessCluster, client: Client, kinds: Sequence[str], seed: int, tuning: Tuning
    ) -> None:
        self._cluster, self._client = cluster, client
        self._groups = [Workers(cluster, kind, seed, tuning) for kind in kinds]
        self._readers: dict[str, list[Read]] = {"the native reader": [], "the Kafka reader": []}
        self._kafka_readers: list[Member] = []
        self._clients = contextlib.AsyncExitStack()
        self._stopping = False
        self._committed: dict[str, dict[int, int]] = {kind: {} for kind in kinds}
        self._active: list[str] = ["the description of transactions"]
        self._unstable: list[Partition] = []
        self._feeder = asyncio.create_task(self._feed())
        self._faults = [asyncio.create_task(group.disturb()) for group in self._groups]
        self._supervisors = [asyncio.create_task(group.supervise()) for group in self._groups]
        self._reading = [
            asyncio.create_task(self._read_native(self._readers["the native reader"])),
            asyncio.create_task(self._read_kafka(self._readers["the Kafka reader"])),
        ]
        for rack in reader_racks(cluster):
            for kind, read in (("native", self._read_native), ("Kafka", self._read_kafka)):
                reads = self._readers[f"the {kind} reader in {rack}"] = []
                self._reading.append(asyncio.create_task(read(reads, rack)))

    async def _feed(self) -> None:
        """Write the input. Whatever is stored must be processed, so the outcome of a send does not matter."""
        async with self._client.producer(raise_errors=False) as producer:
            for tp in itertools.cycle(_INPUTS):
                with contextlib.suppress(FlyqError):
                    for _ in range(_INPUT_BURST):
                        await producer.send(INPUT, b"input", partition=tp.partition)
                if self._stopping:
                    break
                await asyncio.sleep(_INPUT_SECONDS)
            with contextlib.suppress(FlyqError):
                await producer.flush()

    async def _read_native(self, reads: list[Read], rack: str = "") -> None:
        async with (
            flyq.connect(self._cluster.bootstrap, client_id=rack or "transactions", rack=rack) as client,
            client.consumer(OUTPUT, STATE, auto_offset_reset="earliest") as consumer,
        ):
            while True:
                reads += await _poll(consumer)
                await asyncio.sleep(_POLL_SECONDS)

    async def _read_kafka(self, reads: list[Read], rack: str = "") -> None:
        settings = {"bootstrap.servers": self._cluster.kafka_bootstrap, "reconnect.backoff.max.ms": 1000}
        settings |= {"group.id": "txn-reader", "enable.auto.commit": False, "logger": _log, "client.rack": rack}
        self._kafka_readers.append(member := Member(f"txn-reader {rack}".strip(), settings))
        consumer = member.consumer
        consumer.assign([confluent_kafka.TopicPartition(*tp, confluent_kafka.OFFSET_BEGINNING) for tp in _OUTPUTS])
        while True:
            member.polled_at = time.monotonic()
            while (r := consumer.poll(0)) is not None:
                if r.error():
                    _log.warning("the Kafka reader of transactions: %s", r.error())
                else:
                    reads.append(_as_read(r.topic(), r.partition(), r.offset(), r.key(), r.value()))
            await asyncio.sleep(_POLL_SECONDS)

    async def progress(self, timeout: float) -> None:
        """Wait until workers have begun or ended an attempt. One of several kinds may be waiting for a timeout."""
        before = [group.journal_bytes() for group in self._groups]

        def progressed() -> bool:
            count = sum(group.journal_bytes() > size for group, size in zip(self._groups, before, strict=True))
            return count >= max(len(self._groups) - 1, 1)

        await self._cluster.until(progressed, "transactional workers make progress", timeout)

    def stop_faults(self) -> None:
        """Stop the input and leave the current workers alone."""
        self._stopping = True
        for task in self._faults:
            task.cancel()

    async def _stop_workers(self) -> None:
        await cancel_all([*self._faults, *self._supervisors])
        for group in self._groups:
            await group.kill_all()

    async def aclose(self) -> None:
        await self._stop_workers()
        await cancel_all([self._feeder])
        for text in await self.close_readers():  # They are still open only if the run has already failed.
            print(text, flush=True)
        await self._clients.aclose()

    async def close_readers(self) -> list[str]:
        """Return a line for each Kafka reader that did not close in time."""
        await cancel_all(self._reading)
        members, self._kafka_readers = self._kafka_readers, []
        return await asyncio.to_thread(close_members, members, self._cluster.directory)

    async def final_check(self, timeout: float) -> list[str]:
        """Let everything finish, and return one line per kind of anomaly. `timeout` applies to each wait."""
        self.stop_faults()
        await self._feeder
        client = await self._clients.enter_async_context(flyq.connect(self._cluster.bootstrap, client_id="final"))
        history = await self._finish(client, timeout)
        for group in self._groups:
            print(f"transactions: {group.summary()}", flush=True)
        anomalies = check(history)
        found = [f"{kind}: {len(texts)}, the first: {texts[0]}" for kind, texts in anomalies.items()]
        found += [f"a worker crashed: {log}" for group in self._groups for log in group.crashed()]
        tasks = [task for task in (*self._faults, *self._supervisors, *self._reading) if task.done()]
        found += [f"a task failed: {task.exception()!r}" for task in tasks if not task.cancelled()]
        if not history.final:
            found.append("there is no output")
        if found:
            (self._cluster.directory / "transactions.json").write_text(json.dumps([anomalies, history._asdict()]))
        return [f"transactions: {text}" for text in found]

    async def _finish(self, client: Client, timeout: float) -> History:
        input_ends: dict[int, int] = {}

        async def all_processed() -> bool:
            ends = await client.admin.list_offsets(dict.fromkeys(_INPUTS, "latest"))
            input_ends.update((tp.partition, end.offset) for tp, end in ends.items())
            for kind in self._committed:
                offsets = await client.admin.group_offsets(kind)
                self._committed[kind] = {tp.partition: committed.offset for tp, committed in offsets.items()}
            return all(
                found.get(number, 0) >= end for found in self._committed.values() for number, end in input_ends.items()
            )

        before = None
        while before != self._committed:  # A group that still commits is slow, not stuck.
            before = dict(self._committed)
            if await wait_until(all_processed, timeout):
                break
        else:
            await cancel_all(self._supervisors)
            for group in self._groups:
                await group.dump_stacks()
        await self._stop_workers()
        await wait_until(lambda: self._all_ended(client), timeout)
        await wait_until(all_processed, timeout)  # A stuck group may have committed just before the kill.
        final = await _read_all(client, timeout)

        async def all_read() -> bool:
            return all(last_offsets(reads) == last_offsets(final) for reads in self._readers.values())

        await wait_until(all_read, timeout)
        attempts = [attempt for group in self._groups for attempt in group.attempts()]
        return History(attempts, self._readers, final, input_ends, self._committed, self._active, self._unstable)

    async def _all_ended(self, client: Client) -> bool:
        connection = await self._cluster.open(await self._cluster.raft_leader(), 10)
        try:
            request = DescribeTransactionsRequest(active_only=True)
            found = await connection.call(apis.DESCRIBE_TRANSACTIONS, request, DescribeTransactionsResponse, timeout=10)
        finally:
            connection.abort()
        self._active = [f"{each.transactional_id.decode()} ({each.state})" for each in found.transactions]
        stable, ends = await _end_offsets(client, "read_committed"), await _end_offsets(client, "read_uncommitted")
        self._unstable = [tp for tp in _OUTPUTS if stable[tp] < ends[tp]]
        return not self._active and not self._unstable


async def _end_offsets(client: Client, isolation_level: str) -> dict[TopicPartition, int]:
    async with client.consumer(isolation_level=isolation_level) as consumer:
        return await consumer.end_offsets(_OUTPUTS)


async def _read_all(client: Client, timeout: float) -> list[Read]:
    async with client.consumer(OUTPUT, STATE, auto_offset_reset="earliest") as consumer:
        records = await read_to_end(consumer, _OUTPUTS, timeout)
    return [_as_read(r.topic, r.partition, r.offset, r.key, r.value) for r in records]


async def cancel_all(tasks: list[asyncio.Task[None]]) -> None:
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


@contextlib.asynccontextmanager
async def open_transactions(
    cluster: ProcessCluster, kinds: Sequence[str], seed: int, tuning: Tuning
) -> AsyncIterator[TransactionWorkload]:
    """Create the topics and yield the running workload. `seed` determines the order of the workers' faults."""
    async with flyq.connect(cluster.bootstrap, client_id="transactions") as client:
        configs = {INPUT: {}, OUTPUT: tuning.log_topic({"segment.bytes": "64KiB"}), STATE: tuning.keyed_topic}
        specs = {
            topic: {"num_partitions": count, "replication_factor": tuning.replicas, "configs": configs[topic]}
            for topic, count in PARTITIONS.items()
        }
        await client.admin.create_topics(specs)
        async with client.producer() as producer:
            for number in range(tuning.backlog):
                await producer.send(INPUT, b"input", partition=number % len(_INPUTS))
        for kind in NATIVE_KINDS:  # A group without members can be configured only once it has a committed offset.
            await client.admin.reset_group_offsets(kind, {_INPUTS[0]: 0})
            await client.admin.alter_group(kind, {"session.timeout.ms": SESSION_MS, "heartbeat.interval.ms": 1000})
        async with contextlib.aclosing(TransactionWorkload(cluster, client, kinds, seed, tuning)) as workload:
            yield workload
