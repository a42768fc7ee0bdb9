"""Native and Kafka clients on one topic, recorded in one history."""

from __future__ import annotations

import asyncio
import functools
import itertools
import json
import logging
import threading
import time
from collections.abc import Callable, Collection
from pathlib import Path

from confluent_kafka import Consumer, KafkaError, Producer

from tests.chaos.hangs import save_stacks
from tests.support.clusters.history import History
from tests.support.clusters.history_check import Report, check
from tests.support.clusters.traffic import Traffic

GROUPS = {
    "kafka-classic": {"group.protocol": "classic", "session.timeout.ms": 10_000, "heartbeat.interval.ms": 1000},
    "kafka-consumer": {"group.protocol": "consumer"},
}
_TICK = 0.025
_PRODUCER_SECONDS = 4.0
"""Producers are replaced this often, so that faults also hit a new producer's first batches."""
_MAX_PRODUCERS = 3
"""While a partition accepts no writes, replaced producers cannot finish, and a thread of each uses a whole core."""
_log = logging.getLogger("librdkafka")
_CLOSE_SECONDS = 120
_DEADLOCK_SECONDS = 10
"""A consumer's main thread reports statistics every second, and never waits for a broker. If it is silent for this
long, librdkafka has deadlocked, as it also can with Apache Kafka (docs/reference/kafka.md#consumer-notes)."""


class Member:
    """A confluent-kafka consumer, with the last statistics that it reported."""

    def __init__(self, name: str, settings: dict[str, object]) -> None:
        self.name = name
        self.polled_at = self._reported_at = time.monotonic()
        self._statistics = "{}"
        self.consumer = Consumer(settings | {"statistics.interval.ms": 1000, "stats_cb": self._report})
        # `Consumer.close` has no timeout. While a daemon thread is in it, the interpreter's exit does not call it.
        self.closer = threading.Thread(target=self.consumer.close, name=f"close-{name}", daemon=True)

    def _report(self, statistics: str) -> None:
        self._statistics, self._reported_at = statistics, time.monotonic()

    @property
    def is_deadlocked(self) -> bool:
        return self.polled_at - self._reported_at > _DEADLOCK_SECONDS

    def describe(self) -> str:
        """Return the state of the group, and of each connection with its unanswered requests."""
        last = json.loads(self._statistics)
        fields = ("nodename", "state", "outbuf_cnt", "waitresp_cnt")
        brokers = {name: {field: each[field] for field in fields} for name, each in last.get("brokers", {}).items()}
        return f"{self.name}, {time.monotonic() - self._reported_at:.0f} s ago: {last.get('cgrp')}, {brokers}"


def close_members(members: Collection[Member], directory: Path, timeout: float = _CLOSE_SECONDS) -> list[str]:
    """Close the members concurrently. Return a line for each that did not close, unless it had deadlocked before.

    In both cases, the stacks are saved in `directory`.
    """
    deadlocked = [member for member in members if member.is_deadlocked]
    for member in members:
        member.closer.start()
    deadline, problems = time.monotonic() + timeout, []
    for member in members:
        if member in deadlocked:
            print(f"warning: librdkafka has deadlocked: {member.describe()}", flush=True)
            continue
        member.closer.join(max(0, deadline - time.monotonic()))
        if member.closer.is_alive():
            problems.append(f"a Kafka consumer did not close within {timeout:g} s: {member.describe()}")
    if problems or deadlocked:
        print(f"saved the stacks in {save_stacks(directory)}", flush=True)
    return problems


class KafkaClients(threading.Thread):
    """Idempotent confluent-kafka producers, and two members of each group."""

    def __init__(
        self, bootstrap: str, topic: str, history: History, directory: Path, pace: Callable[[], float]
    ) -> None:
        super().__init__(name="kafka-clients", daemon=True)
        self.producing = self.running = True
        self.flushed = False
        self.acknowledged = 0
        self.problems: list[str] = []
        self.consumed: dict[str, set[tuple[int, int]]] = {group: set() for group in GROUPS}
        self._settings = {"bootstrap.servers": bootstrap, "reconnect.backoff.max.ms": 1000, "logger": _log}
        self._topic, self._history, self._directory = topic, history, directory
        self._pace = pace

    def run(self) -> None:
        members = {(group, f"{group}.{n}"): self._member(group, f"{group}.{n}") for group in GROUPS for n in (1, 2)}
        try:
            for _ in self._produce():
                for (group, name), member in members.items():
                    self._poll(group, name, member)
                time.sleep(_TICK / self._pace())
        except Exception as error:
            self.problems.append(f"the Kafka clients stopped: {error!r}")
            self.flushed = True
        finally:
            self.problems += close_members(members.values(), self._directory)

    def _produce(self):
        producers, replace_at, numbers = [], 0.0, itertools.count()
        while self.running:
            if producing := self.producing:
                if time.monotonic() > replace_at and len(producers) < _MAX_PRODUCERS:
                    replace_at, name = time.monotonic() + _PRODUCER_SECONDS, f"kafka-producer.{next(numbers)}"
                    producers.append(Producer(self._settings | {"enable.idempotence": True}))
                for number in itertools.islice(numbers, 3):
                    value = f"{name}.{number}"
                    done = functools.partial(self._delivered, self._history.invoke(name, self._topic, value))
                    producers[-1].produce(self._topic, value, key=value, headers={"id": value}, on_delivery=done)
            for producer in producers:
                producer.poll(0)
            producers = [each for each in producers if len(each) or (producing and each is producers[-1])]
            self.flushed = not producing and not producers
            yield

    def _delivered(self, send: int, error, message) -> None:
        if error is None:
            self._history.ok(send, message.partition(), -1 if message.offset() is None else message.offset())
            self.acknowledged += 1
            return
        self._history.info(send, str(error))
        if error.code() != KafkaError._MSG_TIMED_OUT:
            self.problems.append(f"a Kafka producer failed: {error}")

    def _member(self, group: str, name: str) -> Member:
        settings = {"group.id": group, "auto.offset.reset": "earliest", "auto.commit.interval.ms": 500}
        member = Member(name, self._settings | GROUPS[group] | settings)

        def assigned(_, partitions) -> None:
            for each in partitions:
                self._history.assign(f"{name}.{each.partition}", [(each.topic, each.partition)], subscribed=True)

        member.consumer.subscribe([self._topic], on_assign=assigned)
        return member

    def _poll(self, group: str, name: str, member: Member) -> None:
        member.polled_at = time.monotonic()
        while (record := member.consumer.poll(0)) is not None:
            if error := record.error():
                _log.warning("%s: %s", name, error)
                if error.fatal():
                    self.problems.append(f"{name} failed: {error}")
                return
            partition, offset, value = record.partition(), record.offset(), record.value()
            if value.startswith(b"kafka-producer") and (record.key(), record.headers()) != (value, [("id", value)]):
                self.problems.append(f"{name} read another key or headers for {value!r}")
            self._history.poll(f"{name}.{partition}", self._topic, partition, [(offset, value.decode())])
            self.consumed[group].add((partition, offset))


class MixedTraffic(Traffic):
    """`Traffic` with Kafka clients added. Each Kafka group must consume every record."""

    async def __aenter__(self) -> MixedTraffic:
        await super().__aenter__()
        for tp in self.tps:  # enough data for throttled moves to take seconds
            await self.fill(150, 10_000, tp.partition)
        self.kafka = KafkaClients(
            self.cluster.kafka_bootstrap, self.topic, self.history, self.cluster.directory, lambda: self.pace
        )
        self.kafka.start()  # a new thread inherits this one's network namespace
        return self

    async def __aexit__(self, *error) -> None:
        await self.close_kafka_clients()
        await super().__aexit__(*error)

    async def close_kafka_clients(self) -> list[str]:
        """Return the clients' first problems, which include a failure to close."""
        self.kafka.running = False
        await asyncio.to_thread(self.kafka.join, 2 * _CLOSE_SECONDS)
        if self.kafka.is_alive():
            stacks = await asyncio.to_thread(save_stacks, self.cluster.directory)
            self.kafka.problems.append(f"the thread of the Kafka clients is blocked; see {stacks}")
        return self.kafka.problems[:3]

    async def stop(self, timeout: float = 150.0) -> None:
        self.kafka.producing = False
        await super().stop(timeout)
        await self.cluster.until(lambda: self.kafka.flushed, "the Kafka producers have flushed", timeout)

    async def kafka_report(self, timeout: float) -> Report:
        """After `final_report`, wait for the Kafka groups too, and check the history again."""
        assert not self.kafka.problems, self.kafka.problems[:3]
        assert self.kafka.acknowledged, "no Kafka record was acknowledged"
        stored = {(tp.partition, offset) for tp, end in self._ends.items() for offset in range(end)}
        for group, consumed in self.kafka.consumed.items():
            await self.cluster.until(functools.partial(stored.issubset, consumed), f"{group} has every record", timeout)
        print(f"{self.topic}: {self.kafka.acknowledged} acknowledged to Kafka producers", flush=True)
        return check(self.history.events())
