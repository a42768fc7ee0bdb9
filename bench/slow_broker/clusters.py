"""Three FlyQ or Kafka brokers, each in its own network namespace, with a topic and a producer."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, NamedTuple

from bench.process import Child
from bench.systems.kafka import Kafka, polling_thread
from tests.support.clusters.cluster import Node
from tests.support.network.netns import NetnsCluster, Network, inside

PARTITIONS = 12
TOPIC = "writes"


class Subject(NamedTuple):
    """A running cluster, and the broker that is to become slow."""

    network: Network
    broker_id: int
    pid: int
    send: Callable[[int, bytes], Awaitable[object]]
    """Writes a value to a partition, and waits for all in-sync replicas."""
    flyq: NetnsCluster | None = None

    @property
    def node(self) -> Node:
        assert self.flyq is not None
        return self.flyq.nodes[self.broker_id]


@asynccontextmanager
async def flyq_subject(directory: Path, network: Network, *, controller: bool) -> AsyncIterator[Subject]:
    async with NetnsCluster(directory, network) as cluster, cluster.connect("", "") as client:
        await client.admin.create_topics({TOPIC: {"num_partitions": PARTITIONS}})
        await cluster.in_sync()
        leader = await cluster.raft_leader()
        node = leader if controller else cluster.others(leader)[0]
        async with client.producer() as producer:

            async def send(partition: int, value: bytes) -> None:
                await producer.send_and_wait(TOPIC, value, partition=partition)

            yield Subject(network, node.node_id, node.pid, send, cluster)


class _NetnsKafka(Kafka):
    def __init__(self, directory: Path, network: Network) -> None:
        super().__init__(directory, len(network.hosts))
        self._network = network

    def configure(self, node: int, properties: dict[str, object]) -> None:
        hosts = self._network.hosts
        self.addresses = tuple(f"{host}:9092" for host in hosts.values())
        properties["controller.quorum.voters"] = ",".join(f"{number}@{host}:9093" for number, host in hosts.items())
        properties["listeners"] = f"PLAINTEXT://{hosts[node + 1]}:9092,CONTROLLER://{hosts[node + 1]}:9093"

    async def launch(self, node: int) -> Child:
        with inside(f"/run/netns/{self._network.names[node + 1]}"):
            return await super().launch(node)


@asynccontextmanager
async def kafka_subject(directory: Path, network: Network) -> AsyncIterator[Subject]:
    from confluent_kafka import KafkaException, Producer

    kafka, loop = _NetnsKafka(directory, network), asyncio.get_running_loop()
    try:
        await kafka.prepare()
        await kafka.start()
        topic = await kafka.make_topic(PARTITIONS)
        producer = Producer(
            {"bootstrap.servers": ",".join(kafka.addresses), "enable.idempotence": True, "log_level": 0}
        )

        async def send(partition: int, value: bytes) -> None:
            reports: asyncio.Queue[Any] = asyncio.Queue()

            def report(error: Any, message: Any) -> None:
                loop.call_soon_threadsafe(reports.put_nowait, error)

            producer.produce(topic.name, value, partition=partition, on_delivery=report)
            if error := await reports.get():
                raise KafkaException(error)

        with polling_thread(lambda: producer.poll(0.1)):
            yield Subject(network, 3, kafka.pids[2], send)
        producer.purge()
    finally:
        await kafka.stop()
