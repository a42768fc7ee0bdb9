"""A client sends acks=0 writes over TLS and closes, while the broker has paused reading. All of them are appended."""

from __future__ import annotations

import asyncio
import contextlib

import pytest
from msgspec.structs import replace

from flyq.kafka.tables.handshake import SaslAuthenticateRequest, SaslHandshakeRequest
from flyq.model.errors import AuthenticationFailed
from flyq.model.limits import KIB, MAX_PIPELINED_REQUESTS
from flyq.model.messages.core import ProducePartition, ProduceRequest
from flyq.net.tcp_state import has_closed
from flyq.protocol import apis
from flyq.protocol.codec import encode_message
from flyq.protocol.frame import Kind, pack_frame
from flyq.protocol.splitting import RECEIVE_BUFFER
from tests.support.brokers.delayed_writes import delay_writes
from tests.support.kafka.listener import raw_client, request_bytes
from tests.support.kafka.requests import batch, produce_request
from tests.support.security.broker import Secure
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.interpreted]

LARGE = bytes(100 * KIB)
"""The read that completes such a request stops at its end, and leaves the later ones in the TLS transport."""
FIRST = [b"first %d" % number for number in range(MAX_PIPELINED_REQUESTS + 1)]
LAST = [LARGE, *(b"last %d" % number for number in range(300))]
ONLY_UVLOOP = pytest.mark.asyncio(loop_factories=["uvloop"])
"""asyncio reports the end of the stream only after reading has resumed."""


class Writer:
    """One client connection, and the broker's end of it."""

    def __init__(self, secure, transport, encode):
        self.secure = secure
        self.transport = transport
        self.encode = encode
        [self.served] = secure.broker.core.registry.connections

    async def send(self, values, acks=0):
        self.transport.write(b"".join(self.encode(value, acks) for value in values))
        await until(lambda: not self.transport.get_write_buffer_size())

    async def leave(self, ending):
        """Close, and wait until the event loop has read everything."""
        descriptor = self.served._transport.get_extra_info("socket").fileno()
        if ending == "close_notify":
            self.transport.close()
        self.transport.abort()
        await until(lambda: self.served.peer.closed or has_closed(descriptor))
        for _ in range(10):  # A paused transport of asyncio does not report the end. It needs one read for the rest.
            await asyncio.sleep(0)

    async def stored(self):
        await asyncio.wait_for(self.served.closed, 30)
        async with self.secure.connect() as client, asyncio.timeout(30):
            async with client.producer() as producer:
                await producer.send("t", b"end")
            values = []
            async with client.consumer("t", auto_offset_reset="earliest") as consumer:
                while (value := (await consumer.getone()).value) != b"end":
                    values.append(value)
            return values


@pytest.fixture(params=["kafka", "native"])
async def writer(request, tmp_path):
    secure = Secure(tmp_path / "cluster")
    await secure.start(FLYQ_KAFKA__ENABLED="true", FLYQ_KAFKA__PORT="0")
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(lambda: secure.broker.stop())
        async with secure.connect() as client:
            await client.admin.create_topics({"t": {"num_partitions": 1}})
            topic_id = (await client.admin.describe_topics(["t"]))["t"].topic_id
        await until(lambda: not secure.broker.core.registry.connections)
        login = secure.admin_login

        def kafka_write(value, acks):
            return request_bytes(replace(produce_request(batch(value)), acks=acks), 7)

        def native_write(value, acks):
            data = batch(value)
            message = ProduceRequest([ProducePartition(topic_id, 0, len(data))], acks=acks, format=2)
            return pack_frame(Kind.REQUEST, apis.PRODUCE.key, 1, 9, encode_message(message), len(data)) + data

        if request.param == "kafka":
            raw = await stack.enter_async_context(raw_client(secure.broker.kafka_address, secure.tls))
            await raw.call(SaslHandshakeRequest("PLAIN"))
            await raw.call(SaslAuthenticateRequest(f"\0{login.user}\0{login.password}".encode()))
            yield Writer(secure, raw.writer.transport, kafka_write)
        else:
            connection = await secure.open(login)
            stack.callback(connection.abort)
            yield Writer(secure, connection._transport, native_write)


@contextlib.asynccontextmanager
async def without_memory(writer):
    """Pause the connection at its first large request."""
    budget = writer.secure.broker.core.registry.budget
    small_frames = [RECEIVE_BUFFER] * (budget.limit // RECEIVE_BUFFER + 1)
    for size in small_frames:
        budget.take(size)
    try:
        await writer.send([LARGE])
        await until(lambda: budget.waiting)
        yield
    finally:
        for size in small_frames:
            budget.release(size)


@contextlib.asynccontextmanager
async def with_slow_writes(writer, monkeypatch):
    """Pause the connection at its limit of requests in flight."""
    released = asyncio.Event()

    async def later(result):
        await released.wait()
        return await result if asyncio.isfuture(result) else result

    delay_writes(monkeypatch, later)
    try:
        await writer.send(FIRST)
        await until(lambda: not writer.served._reading)
        yield
    finally:
        released.set()


@pytest.mark.parametrize("ending", ["close_notify", "tcp"])
async def test_writes_that_wait_for_memory(writer, ending):
    async with without_memory(writer):
        await writer.send(LAST[1:])
        await writer.leave(ending)
    assert await writer.stored() == LAST
    await until(lambda: not writer.secure.broker.core.registry.budget.used)


@pytest.mark.parametrize("ending", ["close_notify", "tcp"])
async def test_writes_that_wait_for_earlier_ones(writer, monkeypatch, ending):
    async with with_slow_writes(writer, monkeypatch):
        await writer.send(LAST)
        await writer.leave(ending)
    assert await writer.stored() == FIRST + LAST


async def test_writes_that_wait_while_the_broker_stops(writer, monkeypatch):
    async with with_slow_writes(writer, monkeypatch):
        await writer.send(LAST)
        stopping = asyncio.ensure_future(writer.secure.broker.stop())
        await until(lambda: writer.served._state.is_draining)
        await writer.leave("close_notify")
    await stopping
    await writer.secure.start()
    assert await writer.stored() == FIRST + LAST


@ONLY_UVLOOP
async def test_a_write_that_the_client_may_resend_is_dropped(writer):
    async with without_memory(writer):
        await writer.send([LARGE + b"resent"], acks=-1)
        await writer.send([b"last"])
        await writer.leave("tcp")
    assert await writer.stored() == [LARGE, b"last"]


@ONLY_UVLOOP
async def test_a_deleted_user_writes_no_more(writer, monkeypatch):
    async with without_memory(writer):
        await writer.send(LAST[1:])
        await writer.leave("tcp")
        registry = writer.secure.broker.core.registry
        with monkeypatch.context() as patch:
            patch.setattr(type(registry), "session_error", lambda *_: AuthenticationFailed("the user was deleted"))
            registry.sweep(asyncio.get_running_loop().time())
        await asyncio.wait_for(writer.served.closed, 30)
    assert await writer.stored() == []
