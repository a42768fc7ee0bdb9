"""Apache Kafka in KRaft mode: every broker is also a controller, with the JVM settings of Kafka's start script."""

from __future__ import annotations

import asyncio
import base64
import importlib.metadata
import os
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, closing, contextmanager
from pathlib import Path
from typing import Any

from bench.process import Child
from bench.systems.programs import maven_jars, need_program
from bench.systems.system import RETRY_SECONDS, START_TIMEOUT_SECONDS, DeliveryCallback, Send, System, Topic
from deploy.cluster_help import free_ports

VERSION = "4.4.0"
JVM_OPTIONS = (
    "-Xmx1G", "-Xms1G", "-server", "-XX:+UseG1GC", "-XX:MaxGCPauseMillis=20", "-XX:InitiatingHeapOccupancyPercent=35",
    "-XX:+ExplicitGCInvokesConcurrent", "-XX:MaxInlineLevel=15", "-Djava.awt.headless=true",
)  # fmt: skip
"""The defaults of kafka-server-start.sh."""
_TIMEOUT_SECONDS = 30
_POLL_SECONDS = 0.1
_QUICK_RECONNECT = {"reconnect.backoff.max.ms": 100}
"""The default of 10 s would inflate the startup time."""


def server_properties(node: int, ports: list[tuple[int, int]], data: Path) -> dict[str, object]:
    """Return one broker's configuration. `ports` holds the client and controller ports of every broker."""
    nodes = len(ports)
    client, controller = ports[node]
    voters = ",".join(f"{node_id}@127.0.0.1:{port}" for node_id, (_, port) in enumerate(ports, 1))
    return {
        "process.roles": "broker,controller",
        "node.id": node + 1,
        "controller.quorum.voters": voters,
        "controller.listener.names": "CONTROLLER",
        "listeners": f"PLAINTEXT://127.0.0.1:{client},CONTROLLER://127.0.0.1:{controller}",
        "log.dirs": data,
        "offsets.topic.replication.factor": nodes,
        "transaction.state.log.replication.factor": nodes,
        "transaction.state.log.min.isr": min(nodes, 2),
        "share.coordinator.state.topic.replication.factor": nodes,
        "share.coordinator.state.topic.min.isr": min(nodes, 2),
        "min.insync.replicas": min(nodes, 2),
        "group.initial.rebalance.delay.ms": 0,
        "log.cleaner.backoff.ms": 1000,  # by default, an idle cleaner looks for work every 15 s
        "log.initial.task.delay.ms": 0,  # these two free a deleted topic's disk space before the next run
        "log.segment.delete.delay.ms": 100,
    }


class Kafka(System):
    """Kafka with confluent-kafka. By default it acknowledges from the page cache; `fsync` sets `flush.messages=1`."""

    name = "kafka"
    version = VERSION

    @classmethod
    def install(cls) -> dict[str, str]:
        need_program("java", "openjdk-17-jre-headless")
        cls._jars()
        return {"kafka": cls.version} | {
            name: importlib.metadata.version(name) for name in ("confluent-kafka", "aiokafka")
        }

    @classmethod
    def _jars(cls) -> Path:
        return maven_jars("org.apache.kafka", "kafka_2.13", cls.version)

    async def prepare(self) -> None:
        ports = free_ports(2 * self.nodes)
        pairs = list(zip(ports[::2], ports[1::2], strict=True))
        self.addresses = tuple(f"127.0.0.1:{port}" for port, _ in pairs)
        cluster_id = base64.urlsafe_b64encode(b"\0" + os.urandom(15)).decode().rstrip("=")  # never begins with a dash
        for node in range(self.nodes):
            config = self.directory / f"{node}.properties"
            self.configure(node, properties := server_properties(node, pairs, self.directory / str(node)))
            config.write_text("".join(f"{name}={value}\n" for name, value in properties.items()))
            tool = await self._java(node, "kafka.tools.StorageTool", "format", "-t", cluster_id, "-c", str(config))
            if await tool.wait():
                raise RuntimeError(f"cannot format Kafka's storage: {tool.log_tail()}")

    def configure(self, node: int, properties: dict[str, object]) -> None:
        """Lets a subclass change a broker's configuration."""

    async def launch(self, node: int) -> Child:
        return await self._java(node, *JVM_OPTIONS, "kafka.Kafka", str(self.directory / f"{node}.properties"))

    async def _java(self, node: int, *arguments: str) -> Child:
        jars, log = f"{self._jars()}/*", self.directory / f"{node}.log"
        return await Child.start("java", "-cp", jars, *arguments, log=log, log_stdout=True)

    def _admin(self) -> Any:
        """Return an admin client. Keep a reference until its futures are done, or they never complete."""
        from confluent_kafka.admin import AdminClient

        return AdminClient({"bootstrap.servers": ",".join(self.addresses), "log_level": 0} | _QUICK_RECONNECT)

    async def create_topic(self, topic: Topic, durability: str) -> None:
        from confluent_kafka.admin import NewTopic

        config = {"file.delete.delay.ms": "0"} | ({"flush.messages": "1"} if durability == "fsync" else {})
        new_topic = NewTopic(topic.name, topic.partitions, self.nodes, config=config)

        def create() -> None:
            admin = self._admin()
            for future in admin.create_topics([new_topic], operation_timeout=_TIMEOUT_SECONDS).values():
                future.result(_TIMEOUT_SECONDS)

        await asyncio.to_thread(create)
        await self._wait_for_leaders(topic)

    @asynccontextmanager
    async def flushing_all_topics(self) -> AsyncIterator[None]:
        """Set `log.flush.interval.messages=1` in the block, so that offset commits are flushed too.

        The setting is changed on the running brokers, because new JVMs would need another warm-up.
        """
        await asyncio.to_thread(self._set_flushing, True)
        try:
            yield
        finally:
            await asyncio.to_thread(self._set_flushing, False)

    def _set_flushing(self, is_on: bool) -> None:
        from confluent_kafka.admin import AlterConfigOpType, ConfigEntry, ConfigResource, ResourceType

        admin, name = self._admin(), "log.flush.interval.messages"
        operation = AlterConfigOpType.SET if is_on else AlterConfigOpType.DELETE
        change = [ConfigEntry(name, "1" if is_on else None, incremental_operation=operation)]
        for node in range(1, self.nodes + 1):
            broker = ConfigResource(ResourceType.BROKER, str(node), incremental_configs=change)
            admin.incremental_alter_configs([broker])[broker].result(_TIMEOUT_SECONDS)
            deadline = time.monotonic() + _TIMEOUT_SECONDS
            while (admin.describe_configs([broker])[broker].result(_TIMEOUT_SECONDS)[name].value == "1") != is_on:
                if time.monotonic() > deadline:
                    raise RuntimeError(f"Kafka's broker {node} has not applied the change of {name}")
                time.sleep(RETRY_SECONDS)

    async def _wait_for_leaders(self, topic: Topic) -> None:
        from confluent_kafka import KafkaException

        async with asyncio.timeout(START_TIMEOUT_SECONDS):
            while True:
                try:
                    await self.count_records(topic)
                    return
                except KafkaException:
                    await asyncio.sleep(RETRY_SECONDS)

    async def delete_topic(self, topic: Topic) -> None:
        def delete() -> None:
            admin = self._admin()
            for future in admin.delete_topics([topic.name], operation_timeout=_TIMEOUT_SECONDS).values():
                future.result(_TIMEOUT_SECONDS)

        await asyncio.to_thread(delete)

    async def count_records(self, topic: Topic) -> int:
        from confluent_kafka import TopicPartition
        from confluent_kafka.admin import OffsetSpec

        def sum_end_offsets() -> int:
            specs = {TopicPartition(topic.name, number): OffsetSpec.latest() for number in range(topic.partitions)}
            admin = self._admin()
            futures = admin.list_offsets(specs, request_timeout=_TIMEOUT_SECONDS)
            return sum(future.result(_TIMEOUT_SECONDS).offset for future in futures.values())

        return await asyncio.to_thread(sum_end_offsets)

    @asynccontextmanager
    async def sender(self, topic: Topic) -> AsyncIterator[Send]:
        from confluent_kafka import KafkaException, Producer

        settings = {
            "bootstrap.servers": ",".join(self.addresses),
            "acks": "all",
            "linger.ms": 0,  # librdkafka recommends these two for low latency
            "socket.nagle.disable": True,
            "log_level": 0,
        }
        producer = Producer(settings | _QUICK_RECONNECT)
        producer.list_topics(topic.name, timeout=_TIMEOUT_SECONDS)

        def send(value: bytes, on_delivery: DeliveryCallback) -> None:
            def report(error: Any, message: Any) -> None:
                on_delivery(KafkaException(error) if error else None)

            producer.produce(topic.name, value, partition=0, on_delivery=report)

        with polling_thread(lambda: producer.poll(_POLL_SECONDS)):
            yield send
        producer.purge()

    @asynccontextmanager
    async def receiver(self, topic: Topic, on_record: Callable[[bytes], None]) -> AsyncIterator[None]:
        from confluent_kafka import Consumer, TopicPartition

        def poll() -> None:
            message = consumer.poll(_POLL_SECONDS)
            if message is not None and not message.error():
                on_record(message.value())

        settings = {
            "bootstrap.servers": ",".join(self.addresses),
            "group.id": "bench",
            "enable.auto.commit": False,
            "socket.nagle.disable": True,
            "fetch.queue.backoff.ms": 0,  # by default, librdkafka pauses when its prefetch queue is full
        }
        with closing(Consumer(settings)) as consumer:
            consumer.list_topics(topic.name, timeout=_TIMEOUT_SECONDS)
            consumer.assign([TopicPartition(topic.name, 0, 0)])
            with polling_thread(poll):
                yield


@contextmanager
def polling_thread(poll: Callable[[], object]) -> Iterator[None]:
    """Call a blocking function repeatedly in a thread, for the duration of the block."""
    stopped = threading.Event()

    def run() -> None:
        while not stopped.is_set():
            poll()

    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    try:
        yield
    finally:
        stopped.set()
        thread.join()
