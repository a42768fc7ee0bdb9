"""Each client takes over a group from a member that uses the other protocol, on three FlyQ brokers (O11).

The clients run at once, in separate groups. They wait for longer than their `max.poll.interval.ms`, and lose their
coordinator meanwhile. A client takes an address, a group and a topic, and prints the offset of its first record.
Kafka lets such a client join at once, so it is not needed for comparison.
"""

from __future__ import annotations

import asyncio
import itertools
import subprocess
from asyncio import to_thread
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import NamedTuple

from confluent_kafka import Consumer, Producer, TopicPartition

import flyq
from flyq.model.messages.offset import FindCoordinatorRequest
from flyq.protocol import apis
from tests.kafka_compat.results import HERE
from tests.kafka_compat.scenarios import TIMEOUT, ScenarioFailed, go, java, node, python
from tests.support.clusters.cluster import Node, NodeExited, ProcessCluster

HANDOVER = "handover"
TOPIC = "orders"
WAIT_SECONDS = 20
"""Longer than the clients' `max.poll.interval.ms`."""
COMMITTED, IN_TRANSACTION = 3, 7


class Client(NamedTuple):
    """`awaits_transactions` is set if it fetches its offsets only once no transaction is about to replace them."""

    command: Callable[[], list[str]]
    is_classic: bool
    awaits_transactions: bool = False


def _in_python(name: str) -> Callable[[], list[str]]:
    return lambda: [*python("python.newcomer"), name]


CLIENTS = {
    "java-848": Client(lambda: [*java("Newcomer"), "consumer"], False, True),
    "java-classic": Client(lambda: [*java("Newcomer"), "classic"], True, True),
    "librdkafka-848": Client(_in_python("librdkafka-848"), False, True),
    "librdkafka-classic": Client(_in_python("librdkafka-classic"), True, True),
    "flyq": Client(_in_python("flyq"), False, True),
    "kafka-python": Client(_in_python("kafka-python"), True),
    "aiokafka": Client(_in_python("aiokafka"), True),
    "franz-go": Client(lambda: [*go("newcomer"), "franz-go"], True),
    "sarama": Client(lambda: [*go("newcomer"), "sarama"], True),
    "kafkajs": Client(partial(node, "newcomer.mjs"), True),
}


class Deploy:
    """The old member of each client's group, and the client's process."""

    def __init__(self, cluster: ProcessCluster, client: flyq.Client, stack: ExitStack) -> None:
        self.cluster, self.admin, self.stack = cluster, client.admin, stack
        self.settings = {"bootstrap.servers": cluster.kafka_bootstrap, "log_level": 0, "enable.metrics.push": False}
        self.groups: dict[str, str] = {}
        self.old: dict[str, Consumer] = {}
        self.new: dict[str, subprocess.Popen[bytes]] = {}

    async def choose_groups(self, coordinator: Node) -> None:
        """Give all groups the same coordinator, so that one fault hits them all."""
        for name in CLIENTS:
            for number in itertools.count():
                request = FindCoordinatorRequest(f"{name}-{number}".encode())
                found = await self.admin._executor.read(apis.FIND_COORDINATOR, request)
                if self.cluster.nodes.get(found.coordinator) is coordinator:
                    self.groups[name] = request.group.decode()
                    break

    def start_old_member(self, name: str) -> None:
        protocol = "consumer" if CLIENTS[name].is_classic else "classic"
        options = {"group.id": self.groups[name], "group.protocol": protocol, "enable.auto.commit": False}
        consumer = self.old[name] = Consumer(self.settings | options | {"auto.offset.reset": "earliest"})
        self.stack.callback(consumer.close)
        consumer.subscribe([TOPIC])
        if (record := consumer.poll(TIMEOUT)) is None or record.error():
            raise ScenarioFailed(f"the old member of {name} has read nothing")
        consumer.commit(offsets=[TopicPartition(TOPIC, 0, COMMITTED)], asynchronous=False)

    def start_new_member(self, name: str, command: list[str], bootstrap: Node) -> None:
        kafka_address = self.cluster.kafka_bootstrap.split(",")[list(self.cluster.nodes.values()).index(bootstrap)]
        address = self.cluster.bootstrap if name == "flyq" else kafka_address
        with self.log(name).open("wb") as log:
            arguments = [*command, address, self.groups[name], TOPIC]
            process = subprocess.Popen(arguments, cwd=HERE.parents[1], stdout=subprocess.PIPE, stderr=log)
        self.new[name] = self.stack.enter_context(process)
        self.stack.callback(process.kill)

    def log(self, name: str) -> Path:
        return self.cluster.directory / f"{name}.log"

    def failure(self, name: str, problem: str) -> ScenarioFailed:
        return ScenarioFailed(f"{name} {problem}\n{self.log(name).read_text(errors='replace')[-3000:]}")

    async def all_wait(self, brokers: list[Node]) -> None:
        """Return once these brokers have reported every client as waiting."""
        unseen = {group.encode() for group in self.groups.values()}
        ids = [number for number, broker in self.cluster.nodes.items() if broker in brokers]

        async def is_reported() -> bool:
            for name, process in self.new.items():
                if process.poll() is not None:
                    raise self.failure(name, f"exited with {process.returncode} instead of waiting")
            unseen.difference_update(await self.admin._groups.waiting_clients(ids))
            return not unseen

        await self.cluster.until(is_reported, "all clients wait", TIMEOUT)

    def leave_with_open_transaction(self) -> Producer:
        producer = Producer(self.settings | {"transactional.id": "old"})
        producer.init_transactions(TIMEOUT)
        producer.begin_transaction()
        for name, consumer in self.old.items():
            if CLIENTS[name].awaits_transactions:
                offsets = [TopicPartition(TOPIC, 0, IN_TRANSACTION)]
                producer.send_offsets_to_transaction(offsets, consumer.consumer_group_metadata(), TIMEOUT)
        for consumer in self.old.values():
            consumer.close()
        return producer

    async def have_joined(self) -> bool:
        """Whether the clients that must wait for the open transaction have their partition."""
        groups = [self.groups[name] for name, client in CLIENTS.items() if client.awaits_transactions]
        described = await self.admin.describe_groups(groups)
        return all(any(member.assigned for member in group.members) for group in described.values())

    async def check_first_record(self, name: str) -> None:
        expected = IN_TRANSACTION if CLIENTS[name].awaits_transactions else COMMITTED
        output, _ = await to_thread(self.new[name].communicate, timeout=TIMEOUT)
        if self.new[name].returncode or output != b"%d\n" % expected:
            raise self.failure(name, f"exited with {self.new[name].returncode} after {output!r}, not {expected}")

    async def run(self, commands: dict[str, list[str]]) -> None:
        *others, coordinator = self.cluster.nodes.values()
        await self.choose_groups(coordinator)
        await asyncio.gather(*(to_thread(self.start_old_member, name) for name in CLIENTS))
        for name, command in commands.items():
            self.start_new_member(name, command, others[0])
        await self.all_wait([coordinator])
        await asyncio.sleep(WAIT_SECONDS)
        await coordinator.kill()
        await self.all_wait(others)
        producer = await to_thread(self.leave_with_open_transaction)
        await self.cluster.until(self.have_joined, "the clients have joined", TIMEOUT)
        await to_thread(producer.commit_transaction, TIMEOUT)
        for name in CLIENTS:
            await self.check_first_record(name)


async def check_handover(directory: Path) -> str:
    """Return a summary, or raise `ScenarioFailed` or `Unavailable`."""
    commands = {name: client.command() for name, client in CLIENTS.items()}
    async with ProcessCluster(directory, shim=False, kafka=True) as cluster, flyq.connect(cluster.bootstrap) as client:
        await client.admin.create_topics({TOPIC: {"num_partitions": 1}})
        async with client.producer() as producer:
            for number in range(10):
                await producer.send(TOPIC, b"%d" % number)
        with ExitStack() as stack:
            try:
                await Deploy(cluster, client, stack).run(commands)
            except (TimeoutError, subprocess.TimeoutExpired, NodeExited) as error:
                raise ScenarioFailed(str(error)) from None
    return f"{', '.join(CLIENTS)} waited and then continued at their groups' offsets"
