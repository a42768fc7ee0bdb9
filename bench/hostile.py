"""Abusive clients, which `bench.neighbours` runs next to a normal client, one process per kind.

They use no privileged knowledge. Only those that produce or consume have an account, and that account has no
permissions on other users' topics.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import resource
import socket
import sys
from collections.abc import Awaitable, Callable, Coroutine
from pathlib import Path
from typing import Any

from bench.secure_broker import Target, target
from flyq.client.cluster.login import Login
from flyq.model.errors import FlyqError
from flyq.model.limits import KIB, MAX_CONNECTIONS, MAX_PAYLOAD, MIB
from flyq.model.messages.core import FetchPartition, FetchRequest, ProducePartition, ProduceRequest
from flyq.model.security import Acl, Operation, ResourceKind
from flyq.protocol import apis
from flyq.protocol.codec import encode_message
from flyq.protocol.frame import Kind, pack_frame
from flyq.security.tls.port_tls import client_tls

GREEDY = "greedy"
"""The user of those who have an account."""
TOPIC = "greedy.records"
QUOTA = 20 * MIB
"""Bytes a second that it may send, and as many that it may read."""


GREEDY_LOGIN = Login(GREEDY, "password of the greedy")


async def prepare(target: Target) -> None:
    """The account, its quota, and 64 MiB that it may read."""
    async with target.connect() as client:
        await client.admin.create_user(GREEDY, GREEDY_LOGIN.password)
        rights = [Operation.READ, Operation.WRITE, Operation.DESCRIBE]
        await client.admin.alter_acls([Acl(f"User:{GREEDY}", right, ResourceKind.TOPIC, TOPIC) for right in rights])
        await client.admin.alter_quota(f"User:{GREEDY}", {"bytes_in_per_second": QUOTA, "bytes_out_per_second": QUOTA})
        await client.admin.create_topics({TOPIC: {"num_partitions": 1, "configs": {"retention.bytes": str(256 * MIB)}}})
        async with client.producer() as producer:
            for _ in range(8):
                await producer.send_many(TOPIC, [os.urandom(16 * KIB)] * 512)


# -- who works too much -----------------------------------------------------------------------------------


async def greedy_producer(target: Target) -> None:
    """As fast as it is let."""
    values = [os.urandom(KIB)] * 900
    async with target.connect(GREEDY_LOGIN) as client, client.producer() as producer, asyncio.TaskGroup() as group:
        for _ in range(8):
            group.create_task(_forever(lambda: producer.send_many(TOPIC, values)))


async def greedy_reader(target: Target) -> None:
    """From the beginning, again and again."""
    async with target.connect(GREEDY_LOGIN) as client:

        async def read() -> None:
            async with client.consumer(TOPIC, auto_offset_reset="earliest") as consumer:
                for _ in range(100):
                    await consumer.getmany(max_records=10_000, timeout_ms=1000)

        await _forever(read)


async def slow_readers(target: Target) -> None:
    """They ask for 16 MiB, and take nothing of it."""
    async with target.connect() as client:
        topic = (await client.admin.describe_topics([TOPIC]))[TOPIC].topic_id
    ask = FetchRequest([FetchPartition(topic, 0, 0, 16 * MIB)], max_bytes=16 * MIB)

    async def one() -> None:
        connection = await target.open(GREEDY_LOGIN)
        connection._transport.pause_reading()  # type: ignore[union-attr]
        for _ in range(8):
            connection.start_call(apis.FETCH, ask).add_done_callback(_ignore)
        await connection.closed

    await _many(one, 100)


# -- strangers --------------------------------------------------------------------------------------------


async def handshakes(target: Target) -> None:
    """Whole TLS handshakes, one after the other."""
    tls = client_tls(target.client.authority)

    async def one() -> None:
        _, writer = await asyncio.open_connection(target.address.host, target.ports[0], ssl=tls)
        writer.transport.abort()

    await _many(one, 50)


async def churn(target: Target) -> None:
    """Connections that are closed at once."""

    async def one() -> None:
        _, writer = await asyncio.open_connection(target.address.host, target.ports[0])
        writer.transport.abort()

    await _many(one, 50)


async def half_open(target: Target) -> None:
    """10,000 connections on which nobody ever says a word."""
    await _held(target, b"", MAX_CONNECTIONS)


async def slow_loris(target: Target) -> None:
    """A byte of a request now and then, on every port."""

    async def one(port: int) -> None:
        _, writer = await asyncio.open_connection(target.address.host, port)
        for byte in itertools.cycle(b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03"):
            writer.write(bytes([byte]))
            await writer.drain()
            await asyncio.sleep(0.5)

    async with asyncio.TaskGroup() as group:
        for port in target.ports:
            group.create_task(_many(lambda port=port: one(port), 300))  # type: ignore[misc]


async def idle(target: Target) -> None:
    """As many as get in say hello, and then nothing."""

    async def one() -> None:
        await (await target.open()).closed

    await _many(one, 2_000)


async def endless_frames(target: Target) -> None:
    """Requests of 32 MiB of which a little comes at a time."""
    part = ProducePartition(1, 0, MAX_PAYLOAD)
    metadata = encode_message(ProduceRequest([part]))
    start = pack_frame(Kind.REQUEST, apis.PRODUCE.key, apis.PRODUCE.max_version, 7, metadata, MAX_PAYLOAD)

    async def one() -> None:
        connection = await target.open(GREEDY_LOGIN)
        connection._transport.write(start)  # type: ignore[union-attr]
        while not connection.is_closing:
            connection._transport.write(bytes(KIB))  # type: ignore[union-attr]
            await asyncio.sleep(0.5)

    await _many(one, 100)


ATTACKS: dict[str, Callable[[Target], Coroutine[Any, Any, None]]] = {
    attack.__name__.replace("_", "-"): attack
    for attack in (
        greedy_producer, greedy_reader, slow_readers, handshakes, churn, half_open, slow_loris, idle, endless_frames,
    )
}  # fmt: skip


# -- how they go on ---------------------------------------------------------------------------------------


async def _forever(work: Callable[[], Awaitable[Any]]) -> None:
    """Whatever comes of it."""
    while True:
        with contextlib.suppress(FlyqError, OSError):
            await work()
        await asyncio.sleep(0)


async def _many(work: Callable[[], Awaitable[Any]], count: int) -> None:
    async with asyncio.TaskGroup() as group:
        for _ in range(count):
            group.create_task(_forever(work))


def _ignore(future: asyncio.Future[Any]) -> None:
    if not future.cancelled():
        future.exception()


async def _held(target: Target, first: bytes, count: int) -> None:
    """Bare sockets: what the broker cuts is opened anew."""
    loop = asyncio.get_running_loop()

    async def one() -> None:
        with socket.socket() as made:
            made.setblocking(False)
            await loop.sock_connect(made, (target.address.host, target.ports[0]))
            await loop.sock_sendall(made, first)
            await loop.sock_recv(made, 1)

    await _many(one, count)


def main(name: str, directory: str, *ports: str) -> None:
    """Go on until standard input ends."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    os.nice(10)  # on the network it would not take the broker's cores

    async def run() -> None:
        attack = asyncio.create_task(ATTACKS[name](target(Path(directory), tuple(map(int, ports)))))
        end = asyncio.get_running_loop().run_in_executor(None, sys.stdin.read)
        await asyncio.wait((attack, end), return_when=asyncio.FIRST_COMPLETED)
        if attack.done():
            attack.result()
        os._exit(0)  # thousands of connections need no goodbye

    asyncio.run(run())


if __name__ == "__main__":
    main(*sys.argv[1:])
