"""The clients of `bench.lockstep`. In each wave, every client sends one request while the brokers are paused."""

from __future__ import annotations

import asyncio
import os
import random
import signal
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Iterator
from contextlib import AsyncExitStack, contextmanager, suppress
from itertools import pairwise
from ssl import SSLContext
from typing import Any, NamedTuple

from bench.flyq_cluster import FlyqCluster
from bench.lockstep_fetches import Follower
from bench.process import cpu_seconds
from bench.source_tree import CannotCompare
from flyq.kafka.codec import Message
from flyq.kafka.tables.group_offsets import CommitPartition, CommitTopic, OffsetCommitRequest
from flyq.kafka.tables.handshake import ApiVersionsRequest, SaslAuthenticateRequest, SaslHandshakeRequest
from flyq.kafka.tables.produce import InitProducerIdRequest, ProducePartition, ProduceRequest, ProduceTopic
from flyq.model.messages import core, offset, producer
from flyq.net.client import ClientConnection, Response
from flyq.protocol import apis
from flyq.records.builder import encode_batch
from tests.support.kafka.listener import RawClient, raw_client
from tests.support.kafka.requests import NOW, batch, produced

VALUE = bytes(600)
_SIZE_SIGMA = 0.4
"""Nine of ten native values have between 310 and 1,160 bytes, so that few requests are equal."""
_PRODUCE_VERSION, _COMMIT_VERSION = 9, 8


class Login(NamedTuple):
    tls: SSLContext
    user: str
    token: str


class Waves(ABC):
    """One version's clients. Every version gets the same requests. `leaders` maps partitions to brokers."""

    def __init__(
        self, action: str, brokers: FlyqCluster, topic: str, leaders: dict[int, int], login: Login | None
    ) -> None:
        self.brokers = brokers
        self.clients = 0
        self._action, self._topic, self._leaders, self._login = action, topic, leaders, login
        self._commits = action.startswith("commit")
        self._random = random.Random(1)
        self._sent: Counter[tuple[int, int]] = Counter()
        self._cpu_times: list[float] = []

    async def connect(self, clients: int, stack: AsyncExitStack) -> None:
        """Connect each client to every broker. `stack` closes the connections."""
        for _ in range(clients):
            await self._add_client(stack)
        self.clients = clients

    @abstractmethod
    async def _add_client(self, stack: AsyncExitStack) -> None: ...

    @abstractmethod
    async def run(self) -> None:
        """Run one wave. Raises `CannotCompare` if a request fails."""

    @property
    def records(self) -> int:
        return 0 if self._commits else self._sent.total()

    def costs(self) -> list[float]:
        """Return the CPU seconds per request from each wave to the next, which includes work after the responses."""
        return [(after - before) / self.clients for before, after in pairwise(self._cpu_times)]

    def _choose_partition(self, client: int) -> tuple[int, int]:
        """Return the partition of a client's next request, and how many the client has sent there before."""
        partition = self._random.randrange(len(self._leaders))
        self._sent[client, partition] += 1
        return partition, self._sent[client, partition] - 1

    @contextmanager
    def _paused(self) -> Iterator[None]:
        pids = self.brokers.pids
        try:
            for pid in pids:
                os.kill(pid, signal.SIGSTOP)
            for pid in pids:
                os.waitid(os.P_PID, pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
            self._cpu_times.append(sum(map(cpu_seconds, pids)))
            yield
        finally:
            for pid in pids:
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGCONT)


class KafkaWaves(Waves):
    """Idempotent writes or offset commits on the Kafka port."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._producers: list[tuple[int, dict[int, RawClient]]] = []

    async def _open(self, address: str, stack: AsyncExitStack) -> RawClient:
        login = self._login
        connection = await stack.enter_async_context(raw_client(address, login.tls if login else None))
        await connection.call(ApiVersionsRequest("bench", "1"))  # brokers close connections that stay silent
        if login is not None:
            _check((await connection.call(SaslHandshakeRequest("PLAIN"))).error_code)
            request = SaslAuthenticateRequest(f"\0{login.user}\0{login.token}".encode())
            _check((await connection.call(request)).error_code)
        return connection

    async def _add_client(self, stack: AsyncExitStack) -> None:
        connections = [await self._open(address, stack) for address in self.brokers.kafka_address.split(",")]
        response = await connections[0].call(InitProducerIdRequest())
        _check(response.error_code)
        self._producers.append((response.producer_id, dict(enumerate(connections, 1))))

    def _request(self, client: int, partition: int, number: int) -> tuple[Message, int]:
        if self._commits:
            topics = [CommitTopic(self._topic, [CommitPartition(partition, number)])]
            return OffsetCommitRequest(f"bench-{client}", topics=topics), _COMMIT_VERSION
        data = [ProducePartition(partition, batch(VALUE, producer=(client, 0, number)))]
        return ProduceRequest(topic_data=[ProduceTopic(self._topic, data)]), _PRODUCE_VERSION

    async def run(self) -> None:
        requests = []
        for client, connections in self._producers:
            partition, number = self._choose_partition(client)
            requests.append((connections[self._leaders[partition]], self._request(client, partition, number)))
        with self._paused():
            for connection, request in requests:
                connection.send(*request)
        for connection, _ in requests:
            response = await connection.receive()
            _check(response.topics[0].partitions[0].error_code if self._commits else produced(response)[0])


class FetchWaves(KafkaWaves):
    """In each wave, every client sends a fetch. One more request then writes a record, which answers them."""

    async def connect(self, clients: int, stack: AsyncExitStack) -> None:
        await super().connect(clients, stack)
        has_sessions = self._action.startswith("fetch")
        # Each starts after the first record of every partition.
        self._followers = [
            Follower(connections[1], self._topic, dict.fromkeys(self._leaders, 1), has_sessions)
            for _, connections in self._producers
        ]
        self._writer = await self._open(self.brokers.kafka_address.split(",")[0], stack)

    async def run(self) -> None:
        (partition, _), data = self._choose_partition(0), batch(VALUE)
        request = ProduceRequest(topic_data=[ProduceTopic(self._topic, [ProducePartition(partition, data)])])
        with self._paused():
            for follower in self._followers:
                follower.send()
            self._writer.send(request, _PRODUCE_VERSION)  # the broker serves its connections in the order of arrival
        _check(produced(await self._writer.receive())[0])
        for follower in self._followers:
            await follower.receive(partition, data)


class NativeWaves(Waves):
    """Idempotent writes or offset commits in FlyQ's own protocol."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._producers: list[tuple[int, dict[int, ClientConnection]]] = []
        self._topic_id = 0
        self._commit_indexes: Counter[tuple[int, int]] = Counter()
        self._waves = 0

    async def _open(self, address: str, stack: AsyncExitStack) -> ClientConnection:
        host, _, port = address.rpartition(":")
        tls, _, token = self._login or (None, "", "")
        connection = await ClientConnection.open(host, int(port), client_id="bench", ssl=tls, token=token)
        stack.callback(connection.abort)
        return connection

    async def _add_client(self, stack: AsyncExitStack) -> None:
        connections = {broker: await self._open(address, stack) for broker, address in self.brokers.addresses.items()}
        call = connections[1].call
        metadata = await call(apis.METADATA, core.MetadataRequest([self._topic]), core.MetadataResponse, timeout=30)
        self._topic_id = metadata.topics[0].topic_id
        request = producer.InitProducerIdRequest()
        response = await call(apis.INIT_PRODUCER_ID, request, producer.InitProducerIdResponse, timeout=30)
        self._producers.append((response.producer_id, connections))

    def _request(self, client: int, partition: int, number: int) -> tuple[apis.Api, core.Message, list[bytearray]]:
        if self._commits:
            previous = self._commit_indexes[client, partition]
            offsets = [offset.OffsetCommitPartition(self._topic_id, partition, number, previous=previous)]
            commit = offset.OffsetCommitRequest(b"bench-%d" % client, b"bench", 0, self._waves, offsets)
            return apis.OFFSET_COMMIT, commit, []
        value = bytes(round(len(VALUE) * self._random.lognormvariate(0, _SIZE_SIGMA)))
        data = encode_batch([NOW], [b"k"], [value], producer=(client, 0, number))
        return apis.PRODUCE, core.ProduceRequest([core.ProducePartition(self._topic_id, partition, len(data))]), [data]

    async def run(self) -> None:
        self._waves += 1
        requests = []
        for client, connections in self._producers:
            partition, number = self._choose_partition(client)
            requests.append((client, connections[self._leaders[partition]], self._request(client, partition, number)))
        calls: list[tuple[int, asyncio.Future[Response]]] = []
        with self._paused():
            for client, connection, request in requests:
                calls.append((client, connection.start_call(*request)))
        for client, call in calls:
            response: Any = (await call)[0]
            [result] = response.partitions
            _check(result.error)
            if self._commits:
                self._commit_indexes[client, result.partition] = result.index


def _check(code: int) -> None:
    if code:
        raise CannotCompare(f"a request failed with error code {code}")
