"""Apache Kafka in KRaft mode: every broker is also a controller, with the JVM settings of Kafka's start script."""

from __future__ import annotations

import asyncio
import base64
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from bench.process import Child
from bench.systems.aiokafka import AiokafkaClient
from bench.systems.confluent import ConfluentClient
from bench.systems.programs import maven_jars, need_clients, need_program
from bench.systems.system import PAUSE, START_SECONDS, System, Topic
from deploy.cluster_help import free_ports

VERSION = "4.4.0"
JVM = (
    "-Xmx1G", "-Xms1G", "-server", "-XX:+UseG1GC", "-XX:MaxGCPauseMillis=20", "-XX:InitiatingHeapOccupancyPercent=35",
    "-XX:+ExplicitGCInvokesConcurrent", "-XX:MaxInlineLevel=15", "-Djava.awt.headless=true",
)  # fmt: skip
"""What kafka-server-start.sh gives to Java."""
_ASK_SECONDS = 30


def server_properties(node: int, ports: list[tuple[int, int]], data: Path) -> str:
    """The configuration of one broker of as many as there are (client, controller) ports. Internal topics have a
    replica on every node, and acks=all means two of three."""
    nodes = len(ports)
    client, controller = ports[node]
    voters = ",".join(f"{at}@127.0.0.1:{port}" for at, (_, port) in enumerate(ports, 1))
    lines = {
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
        "log.initial.task.delay.ms": 0,  # these two free a deleted topic's disk space before the next run
        "log.segment.delete.delay.ms": 100,
    }
    return "".join(f"{name}={value}\n" for name, value in lines.items())


class Kafka(System):
    """Its own default leaves records in the page cache; `flush.messages=1` has each append on the disk first."""

    name = "kafka"
    clients = (ConfluentClient(), AiokafkaClient())
    cold_runs = 10  # Java compiles what runs often, and is ten times as fast then
    settings: Mapping[str, str] = {"os": "default", "fsync": "flush.messages=1"}

    @classmethod
    def check(cls) -> str:
        need_program("java", "openjdk-17-jre-headless")
        need_clients()
        cls._jars()
        return VERSION

    @staticmethod
    def _jars() -> Path:
        return maven_jars("org.apache.kafka", "kafka_2.13", VERSION)

    async def prepare(self) -> None:
        ports = free_ports(2 * self.nodes)
        pairs = list(zip(ports[::2], ports[1::2], strict=True))
        self.addresses = tuple(f"127.0.0.1:{port}" for port, _ in pairs)
        cluster = base64.urlsafe_b64encode(b"\0" + os.urandom(15)).decode().rstrip("=")  # never begins with a dash
        for node in range(self.nodes):
            config = self.directory / f"{node}.properties"
            config.write_text(server_properties(node, pairs, self.directory / str(node)))
            tool = await self._java(node, "kafka.tools.StorageTool", "format", "-t", cluster, "-c", str(config))
            if await tool.wait():
                raise RuntimeError(f"Kafka's storage cannot be formatted: {tool.log_tail()}")

    async def launch(self, node: int) -> Child:
        return await self._java(node, *JVM, "kafka.Kafka", str(self.directory / f"{node}.properties"))

    async def _java(self, node: int, *arguments: str) -> Child:
        jars = f"{self._jars()}/*"
        return await Child.start("java", "-cp", jars, *arguments, log=self.directory / f"{node}.log", silent=True)

    def _admin(self) -> Any:
        """Callers hold it until it has answered: without it nothing comes."""
        from confluent_kafka.admin import AdminClient

        return AdminClient({"bootstrap.servers": ",".join(self.addresses), "log_level": 0})

    async def create(self, name: str, partitions: int, durability: str) -> None:
        from confluent_kafka.admin import NewTopic

        config = {"file.delete.delay.ms": "0"} | ({"flush.messages": "1"} if durability == "fsync" else {})
        topic = NewTopic(name, partitions, self.nodes, config=config)

        def make() -> None:
            admin = self._admin()
            for made in admin.create_topics([topic], operation_timeout=_ASK_SECONDS).values():
                made.result(_ASK_SECONDS)

        await asyncio.to_thread(make)
        await self._is_led(Topic(name, partitions, self.addresses))

    async def _is_led(self, topic: Topic) -> None:
        """Until the leader of every partition answers."""
        from confluent_kafka import KafkaException

        async with asyncio.timeout(START_SECONDS):
            while True:
                try:
                    await self.count(topic)
                    return
                except KafkaException:
                    await asyncio.sleep(PAUSE)

    async def delete(self, topic: Topic) -> None:
        def remove() -> None:
            admin = self._admin()
            for gone in admin.delete_topics([topic.name], operation_timeout=_ASK_SECONDS).values():
                gone.result(_ASK_SECONDS)

        await asyncio.to_thread(remove)

    async def leader(self, topic: Topic) -> int:
        found = await asyncio.to_thread(self._admin().list_topics, topic.name, _ASK_SECONDS)
        return int(found.topics[topic.name].partitions[0].leader) - 1

    async def count(self, topic: Topic) -> int:
        from confluent_kafka import TopicPartition
        from confluent_kafka.admin import OffsetSpec

        def ask() -> int:
            wanted = {TopicPartition(topic.name, at): OffsetSpec.latest() for at in range(topic.partitions)}
            admin = self._admin()
            answers = admin.list_offsets(wanted, request_timeout=_ASK_SECONDS)
            return sum(answer.result(_ASK_SECONDS).offset for answer in answers.values())

        return await asyncio.to_thread(ask)
