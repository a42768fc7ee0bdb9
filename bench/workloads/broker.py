"""broker-16KiB, broker-1MiB: the broker's produce throughput, excluding the cost of building batches.

Requests are encoded before timing starts, and sent on a blocking socket with 8 in flight, as in the `limit` benchmarks.
`receive-append` with the same message size is therefore the upper bound for a Python program. Afterwards, the partition
must hold as many records as were acknowledged.
"""

from __future__ import annotations

import asyncio
import functools
import socket
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, closing

from bench.flyq_cluster import running_system
from bench.limits import WINDOW, far_end, send_messages
from bench.options import Options, Stop
from bench.payload import Shape, value_lists
from bench.rows import Figure, Key
from bench.runner import Case, Provider
from bench.stats import throughput
from bench.workloads.cpu import raw_producer
from bench.workloads.produce import check_count
from bench.workloads.topics import DURABILITY_POLICIES, new_topic
from flyq.client.api import connect
from flyq.model.messages.core import ProducePartition, ProduceRequest
from flyq.net.client import UPGRADE_PATH, UPGRADE_PROTOCOL
from flyq.protocol import apis
from flyq.protocol.codec import encode_message
from flyq.protocol.frame import FRAME_SIZE, Kind, pack_frame, parse_frame_header
from flyq.records.builder import encode_batch

SHAPES = (Shape("16KiB", 1016, 16), Shape("1MiB", 1024, 1000))
"""Batches of about that size: as much as a topic takes by default, and a 64th of it."""
_REQUESTS = 64
"""Different ones; they are sent again and again, under the same ids."""
_SECONDS = 30
_ANSWER = 64 * 1024


class BlockingConnection:
    """Requests that lie ready, over a connection of the frame protocol."""

    def __init__(self, address: str) -> None:
        host, _, port = address.rpartition(":")
        self._socket = socket.create_connection((host, int(port)), timeout=_SECONDS)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._received = b""
        upgrade = (
            f"GET {UPGRADE_PATH} HTTP/1.1\r\nHost: {address}\r\n"
            f"Connection: Upgrade\r\nUpgrade: {UPGRADE_PROTOCOL}\r\n\r\n"
        )
        self._socket.sendall(upgrade.encode())
        answer = self._socket.recv(_ANSWER)
        if b" 101 " not in answer or not answer.endswith(b"\r\n\r\n"):
            raise RuntimeError(f"the broker answers {answer[:200]!r}")

    def close(self) -> None:
        """Nothing may be under way."""
        self._socket.close()

    def send(self, requests: Sequence[bytes], records: int, stop: Stop) -> None:
        """Send until `stop`, at most `WINDOW` requests of `records` records each without an answer; then wait for
        all answers. What they say is not read, that would cost as much as the broker: the topic must have it all."""
        sent = answered = 0
        stop.start()
        while stop.take(records):
            while sent - answered >= WINDOW:
                answered += self._answers()
            self._socket.sendall(requests[sent % len(requests)])
            sent += 1
        while answered < sent:
            answered += self._answers()

    def _answers(self) -> int:
        """Wait for at least a part of an answer; how many are whole now."""
        data = self._socket.recv(_ANSWER)
        if not data:
            raise RuntimeError("the broker closed the connection")
        data = self._received + data
        at = count = 0
        while len(data) - at >= FRAME_SIZE:
            header = parse_frame_header(data, _ANSWER, _ANSWER, at)
            end = at + FRAME_SIZE + header.body_size
            if end > len(data):
                break
            if header.kind != Kind.RESPONSE:
                raise RuntimeError(f"the broker answers {data[at + FRAME_SIZE : end]!r}")
            at, count = end, count + 1
        self._received = data[at:]
        return count


async def requests_for(address: str, topic: str, shape: Shape) -> list[bytes]:
    """Whole frames: produce requests to partition 0 of a topic, a batch each."""
    async with raw_producer(address, topic) as producer:
        topic_id, leader_epoch = producer.topic_id, producer.leader_epoch
    now = time.time_ns() // 1_000_000
    requests = []
    for number, values in enumerate(value_lists(shape.value, shape.records)[:_REQUESTS], 1):
        batch = encode_batch([now] * shape.records, None, values)
        message = ProduceRequest([ProducePartition(topic_id, 0, len(batch), leader_epoch)], -1, _SECONDS * 1000)
        head = pack_frame(
            Kind.REQUEST, apis.PRODUCE.key, apis.PRODUCE.max_version, number, encode_message(message), len(batch)
        )
        requests.append(head + batch)
    return requests


async def once(address: str, shape: Shape, durability: str, options: Options) -> Sequence[Figure]:
    """One run."""
    stop = Stop(options, shape.value)
    async with connect(address, client_id="bench") as client, new_topic(client, 1, durability) as topic:
        requests = await requests_for(address, topic.name, shape)
        with closing(BlockingConnection(address)) as connection:
            await asyncio.to_thread(connection.send, requests, shape.records, stop)
            seconds = stop.elapsed()
        await check_count(topic, stop.sent)
    return throughput(stop.sent, shape.value, seconds)


async def limit_once(shape: Shape, durability: str, options: Options) -> Sequence[Figure]:
    """The same bytes without a broker."""
    stop = Stop(options, shape.value)
    message = bytes(shape.wire_size)
    async with far_end("append-fsync" if durability == "fsync" else "append", len(message), options.directory) as other:
        send_messages(other, message, shape.records, stop)
        return throughput(stop.sent, shape.value, stop.elapsed())


@asynccontextmanager
async def flyq_cases(shape: Shape, options: Options) -> AsyncIterator[list[Case]]:
    """Both durabilities."""
    async with running_system(options) as server:
        yield [
            Case(
                Key(f"broker-{shape.name}", "flyq", "protocol", 1, "all", durability),
                functools.partial(once, server.address, shape, durability, options),
            )
            for durability in DURABILITY_POLICIES
        ]


@asynccontextmanager
async def limit_cases(shape: Shape, options: Options) -> AsyncIterator[list[Case]]:
    """Both durabilities."""
    yield [
        Case(
            Key(f"broker-{shape.name}", "limit", "receive-append", 1, "1", durability),
            functools.partial(limit_once, shape, durability, options),
        )
        for durability in DURABILITY_POLICIES
    ]


PROVIDERS = [
    Provider(f"broker-{shape.name}", system, functools.partial(cases, shape))
    for shape in SHAPES
    for system, cases in (("flyq", flyq_cases), ("limit", limit_cases))
]
