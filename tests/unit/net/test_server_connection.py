"""The broker side of a connection: ordering, limits and misbehaving peers."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

import pytest

from flyq.model import limits
from flyq.model.errors import (
    BrokerBusy,
    BrokerShuttingDown,
    ConnectionLost,
    InvalidRequest,
    MalformedFrame,
    OffsetOutOfRange,
    RequestTimedOut,
    UnknownApi,
    UnsupportedVersion,
)
from flyq.model.limits import KIB, MIB
from flyq.model.messages.core import (
    ApiVersionsResponse,
    FetchRequest,
    FetchResponse,
    MetadataRequest,
    MetadataResponse,
    ProducePartition,
    ProduceRequest,
    ProduceResponse,
)
from flyq.net.client import ClientConnection
from flyq.net.registry import SAMPLE_INTERVAL, ConnectionRegistry
from flyq.net.server import ServerConnection
from flyq.protocol import apis
from flyq.protocol.codec import decode_error, encode_message
from flyq.protocol.frame import FRAME_SIZE, Kind, pack_frame
from flyq.protocol.frame_parser import parse_frame_header
from flyq.protocol.request import Reply, Request, Stages
from tests.support.brokers.frame_server import frame_server
from tests.support.waiting import soon

EMPTY_METADATA = MetadataResponse("c", 0, None, [], [])


class Broker:
    """Returns the responses that a test sets; produce echoes its size, fetch calls `respond`."""

    def __init__(self) -> None:
        self.registry = ConnectionRegistry(self.handle)
        self.seen: list[Request] = []
        self.respond: Callable[[Request], Reply | Awaitable[Reply | None] | None] = lambda _: Reply(EMPTY_METADATA)
        self.fetched = b"x"

    def handle(self, request: Request) -> Reply | Awaitable[Reply | None] | None:
        self.seen.append(request)
        if request.api is apis.API_VERSIONS:
            return Reply(ApiVersionsResponse(apis.api_ranges(), "1", "c", 1, 1, 1))
        if request.api is apis.PRODUCE:
            return Reply(ProduceResponse([]))
        if request.api is apis.FETCH:
            return Reply(FetchResponse([]), [self.fetched])
        return self.respond(request)


@asynccontextmanager
async def served() -> AsyncIterator[tuple[Broker, ClientConnection, int]]:
    broker = Broker()
    async with frame_server(broker.registry) as port:
        client = await ClientConnection.open("127.0.0.1", port)
        try:
            yield broker, client, port
        finally:
            await client.aclose()


async def raw(port: int, data: bytes) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """A connection that the listener has accepted and that sends `data`."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(b"GET /v1/binary HTTP/1.1\r\n\r\n")
    await reader.readuntil(b"\r\n\r\n")
    writer.write(data)
    return reader, writer


async def read_error(reader: asyncio.StreamReader) -> Exception:
    head = await reader.readexactly(FRAME_SIZE)
    header = parse_frame_header(head, MIB, MIB)
    assert header.kind == Kind.ERROR
    return decode_error(await reader.readexactly(header.metadata_size))


async def test_calls_are_pipelined_and_responses_find_their_caller() -> None:
    async with served() as (broker, client, _):
        gates = [asyncio.Event() for _ in range(3)]

        async def slow(gate: asyncio.Event, index: int) -> Reply:
            await gate.wait()
            return Reply(MetadataResponse("c", index, None, [], []))

        broker.respond = lambda request: slow(gates[int(request.message.after)], int(request.message.after))  # type: ignore[attr-defined]
        calls = [client.start_call(apis.METADATA, MetadataRequest(after=str(i))) for i in range(3)]
        for i in (2, 0, 1):
            gates[i].set()
            respond, _ = await calls[i]
            assert isinstance(respond, MetadataResponse)
            assert respond.index == i


async def test_payloads_of_all_sizes_arrive_whole_and_in_order() -> None:
    async with served() as (broker, client, _):
        sizes = [0, 1, 15 * KIB, 17 * KIB, 300 * KIB, 2 * MIB, 5, 256 * KIB]
        payloads = [bytes([i]) * size for i, size in enumerate(sizes)]
        for payload in payloads:
            message = ProduceRequest([ProducePartition(1, 0, len(payload))])
            last = client.start_call(
                apis.PRODUCE, message, [payload[: len(payload) // 2], payload[len(payload) // 2 :]]
            )
        await last
        assert [bytes(request.payload) for request in broker.seen[1:]] == payloads
        broker.seen.clear()
        assert broker.registry.budget.used == 0
        broker.fetched = b"f" * (3 * MIB)
        _, payload = await client.start_call(apis.FETCH, FetchRequest([]))
        assert payload == broker.fetched


async def test_typed_errors_reach_the_caller_and_the_connection_stays_open() -> None:
    async with served() as (broker, client, _):

        def refuse(_: Request) -> Reply:
            raise OffsetOutOfRange("offset 9 is beyond the end", {"end": 5})

        broker.respond = refuse
        with pytest.raises(OffsetOutOfRange, match="beyond the end") as caught:
            await client.start_call(apis.METADATA, MetadataRequest())
        assert caught.value.details == {"end": 5}
        broker.respond = lambda _: Reply(EMPTY_METADATA)
        await client.call(apis.METADATA, MetadataRequest(), MetadataResponse, timeout=5)


async def test_a_bug_in_a_handler_is_an_error_for_its_caller_only(caplog: pytest.LogCaptureFixture) -> None:
    async with served() as (broker, client, _):
        broker.respond = lambda _: 1 // 0  # type: ignore[return-value]
        with pytest.raises(Exception, match="ZeroDivisionError"):
            await client.start_call(apis.METADATA, MetadataRequest())
        assert "ZeroDivisionError" in caplog.text
        await client.start_call(apis.PRODUCE, ProduceRequest([]))


@pytest.mark.parametrize(
    ("key", "version", "metadata", "error"),
    [(999, 1, b"\xa0", UnknownApi), (1, 99, b"\xa0", UnsupportedVersion), (1, 1, b"\xa1", InvalidRequest),
     (1, 1, b"\xd8\x23\x61a", InvalidRequest), (1, 1, b"\xa1\x66topics\x05", InvalidRequest)],
)  # fmt: skip
async def test_bad_requests_get_a_response_and_the_connection_stays_open(
    key: int, version: int, metadata: bytes, error: type[Exception]
) -> None:
    async with served() as (_, _, port):
        reader, writer = await raw(port, pack_frame(Kind.REQUEST, key, version, 7, metadata))
        assert isinstance(await read_error(reader), error)
        writer.write(pack_frame(Kind.HEARTBEAT, 0, 0, 5, b""))
        header = parse_frame_header(await reader.readexactly(FRAME_SIZE), MIB, MIB)
        assert (header.kind, header.correlation_id) == (Kind.HEARTBEAT, 5)
        writer.close()


async def test_garbage_gets_an_error_frame_and_the_end_of_the_connection() -> None:
    async with served() as (_, client, port):
        reader, writer = await raw(port, b"GET / HTTP/1.1\r\nHost: x\r\n\r\n" * 3)
        assert isinstance(await read_error(reader), MalformedFrame)
        assert await reader.read() == b""
        writer.close()
        await client.start_call(apis.METADATA, MetadataRequest())


async def test_frames_that_only_brokers_send_are_refused() -> None:
    async with served() as (_, _, port):
        reader, writer = await raw(port, pack_frame(Kind.RESPONSE, 1, 1, 1, b"\xa0"))
        assert isinstance(await read_error(reader), MalformedFrame)
        writer.close()


async def test_requests_beyond_the_pipeline_bound_wait_unread() -> None:
    async with served() as (broker, client, _):
        gate = asyncio.Event()
        first = asyncio.Event()

        async def slow() -> Reply:
            first.set()
            await gate.wait()
            return Reply(EMPTY_METADATA)

        broker.respond = lambda _: slow()
        calls = [client.start_call(apis.METADATA, MetadataRequest()) for _ in range(limits.MAX_PIPELINED_REQUESTS + 50)]
        await first.wait()
        assert len(broker.seen) - 1 <= limits.MAX_PIPELINED_REQUESTS
        gate.set()
        await asyncio.gather(*calls)
        assert broker.registry.budget.used == 0


async def test_a_peer_that_does_not_read_stops_being_served() -> None:
    async with served() as (broker, client, port):
        broker.fetched = b"f" * (4 * MIB)
        fetch = pack_frame(Kind.REQUEST, apis.FETCH.key, 1, 1, b"\xa1\x6apartitions\x80")
        reader, writer = await raw(port, fetch * 200)
        reader._transport.pause_reading()  # type: ignore[attr-defined]
        fetches = before = -1
        while fetches < 1 or fetches != before:  # until the broker starts no more of them
            before = fetches
            await client.start_call(apis.METADATA, MetadataRequest())
            fetches = sum(request.api is apis.FETCH for request in broker.seen)
        assert fetches < 100
        assert broker.registry.unsent > 0
        assert broker.registry.response_size_limit() < limits.UNSENT_BYTE_BUDGET // 3
        writer.transport.abort()
        await asyncio.wait([c.closed for c in broker.registry.connections if c.unsent])
        assert broker.registry.unsent == 0


async def test_slow_peers_are_closed_by_the_sweep() -> None:
    async with served() as (broker, idle, port):
        silent, silent_writer = await raw(port, b"")
        partial, partial_writer = await raw(port, pack_frame(Kind.HEARTBEAT, 0, 0, 5, b"") + b"FQ")
        assert (await partial.readexactly(FRAME_SIZE))[:2] == b"FQ"
        now = asyncio.get_running_loop().time()
        broker.registry.sweep(now + limits.HELLO_TIMEOUT_MS / 1000 + 1)
        assert isinstance(await read_error(silent), RequestTimedOut)
        assert isinstance(await read_error(partial), RequestTimedOut)
        await idle.start_call(apis.METADATA, MetadataRequest())
        silent_writer.close()
        partial_writer.close()


async def test_shutdown_completes_requests_in_flight() -> None:
    async with served() as (broker, client, _):
        gate = asyncio.Event()
        started = asyncio.Event()

        async def slow() -> Reply:
            started.set()
            await gate.wait()
            return Reply(EMPTY_METADATA)

        broker.respond = lambda _: slow()
        call = client.start_call(apis.METADATA, MetadataRequest())
        await started.wait()
        closing = asyncio.ensure_future(broker.registry.close())
        await asyncio.sleep(0)
        gate.set()
        assert (await call)[0] == EMPTY_METADATA
        await closing
        with pytest.raises((ConnectionLost, BrokerShuttingDown)):
            await client.start_call(apis.METADATA, MetadataRequest())


async def test_a_connection_that_has_piled_up_requests_lets_others_in_between(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("flyq.net.server.TURN_SECONDS", -1.0)  # uvloop's clock moves only once per millisecond
    async with served() as (broker, client, port):
        request = pack_frame(Kind.REQUEST, apis.PRODUCE.key, 1, 1, b"\xa1\x6apartitions\x80")
        _, writer = await raw(port, request * 200)
        while not any(seen.api is apis.PRODUCE for seen in broker.seen):
            await client.start_call(apis.METADATA, MetadataRequest())
        await client.start_call(apis.METADATA, MetadataRequest())
        order = [seen.api for seen in broker.seen]
        assert apis.METADATA in order[order.index(apis.PRODUCE) : len(order) - order[::-1].index(apis.PRODUCE)]
        writer.close()


# -- memory for requests (I18) ----------------------------------------------------------------------------------


def large_frame(size: int, correlation_id: int = 1) -> bytes:
    """A produce request whose whole frame is a little more than `size` bytes."""
    return pack_frame(Kind.REQUEST, apis.PRODUCE.key, 1, correlation_id, b"\xa1\x6apartitions\x80", size) + bytes(size)


async def greeted(port: int, data: bytes) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """A connection that is known by a heartbeat and goes on with `data`."""
    reader, writer = await raw(port, pack_frame(Kind.HEARTBEAT, 0, 0, 5, b""))
    await reader.readexactly(FRAME_SIZE)
    writer.write(data)
    return reader, writer


@pytest.mark.slow
async def test_many_large_requests_are_all_served() -> None:
    """What the waiting connections hold of their frames must never be what they wait for."""
    async with served() as (broker, _, port):
        broker.registry.budget.limit = 4 * MIB
        sizes = [(300, 600, 20, 3000)[n % 4] * KIB for n in range(60)]
        clients = [await ClientConnection.open("127.0.0.1", port) for _ in sizes]
        request = ProduceRequest([ProducePartition(1, 0, 0)])
        async with asyncio.timeout(20):
            await asyncio.gather(
                *[c.start_call(apis.PRODUCE, request, [bytes(size)]) for c, size in zip(clients, sizes, strict=True)]
            )
        assert sorted(len(seen.payload) for seen in broker.seen if seen.api is apis.PRODUCE) == sorted(sizes)
        assert broker.registry.budget.used == 0
        for client in clients:
            await client.aclose()


@pytest.mark.slow
async def test_starts_of_waiting_frames_are_small() -> None:
    """I18: many connections that begin a frame and wait for memory hold a little each, whatever they sent."""
    async with served() as (broker, _, port):
        budget = broker.registry.budget
        budget.limit = 4 * MIB
        stalled = [await greeted(port, large_frame(3 * MIB)[: 200 * KIB]) for _ in range(40)]
        await soon(lambda: budget.waiting == 39)
        assert budget.used <= 3 * MIB + 250 * KIB + 39 * 2 * KIB
        for _, writer in stalled:
            writer.close()
        await soon(lambda: budget.used == 0)


@pytest.mark.slow
async def test_requests_are_served_beside_large_frames_that_stall() -> None:
    """Large frames never take the share of the small ones, whole or in pieces."""
    async with served() as (broker, client, port):
        stalled = [await greeted(port, large_frame(31 * MIB)[: 100 * KIB]) for _ in range(5)]
        await soon(lambda: broker.registry.budget.waiting == 4)
        for size in (0, 10 * KIB, 100 * KIB, MIB):
            message = ProduceRequest([ProducePartition(1, 0, 0)])
            async with asyncio.timeout(5):
                await client.start_call(apis.PRODUCE, message, [bytes(size)])
        for _, writer in stalled:
            writer.close()


async def test_a_long_wait_for_memory_gives_a_busy_error() -> None:
    async with served() as (broker, _, port):
        budget = broker.registry.budget
        for _ in range(budget.limit // MIB):
            budget.take(MIB)
        reader, writer = await greeted(port, large_frame(MIB)[:1000])
        await soon(lambda: budget.waiting == 1)
        now = asyncio.get_running_loop().time()
        for late in (limits.MEMORY_TIMEOUT_MS / 1000 - 1, limits.MEMORY_TIMEOUT_MS / 1000 + 1):
            assert budget.waiting == 1
            for connection in list(broker.registry.connections):
                connection.check_deadlines(now + late)
        assert isinstance(await read_error(reader), BrokerBusy)
        assert await reader.read() == b""
        assert budget.waiting == 0
        assert budget.used == budget.limit
        writer.close()


@pytest.mark.slow
async def test_a_frame_may_stall_only_shortly_once_others_have_waited_long() -> None:
    """Those who stall one behind the other cost who waits one stall timeout and a second each."""
    stall, short = limits.STALL_TIMEOUT_MS / 1000, limits.CONTENDED_STALL_TIMEOUT_MS / 1000
    async with served() as (broker, _, port):
        registry, loop = broker.registry, asyncio.get_running_loop()
        assert registry._sweeper is not None
        registry._sweeper.cancel()  # on a busy machine it would see the line before the test does
        stalled = []
        for waiting in range(3):
            stalled.append(await greeted(port, large_frame(31 * MIB)[:1000]))
            await soon(lambda: registry.budget.used > 31 * MIB)
            await soon(lambda waiting=waiting: registry.budget.waiting == waiting)  # type: ignore[misc]
        now = loop.time()
        registry.sweep(now - stall)  # sees that the line is not empty
        assert registry.stall_timeout(now - 1, True) == registry.stall_timeout(now, False) == stall
        assert registry.stall_timeout(now, True) == short
        for left in (1, 0):
            registry.sweep(loop.time() + 1.5 * short)
            assert registry.budget.waiting <= left
        for reader, _ in stalled[:2]:
            assert isinstance(await read_error(reader), RequestTimedOut)
        for _, writer in stalled:
            writer.close()


async def test_a_frame_with_memory_is_read_to_its_end_beyond_the_pipeline_bound() -> None:
    """Else its memory would be kept for as long as the requests before it wait."""
    async with served() as (broker, _, port):
        gate = asyncio.get_running_loop().create_future()
        broker.respond = lambda _: asyncio.shield(gate)
        request = pack_frame(Kind.REQUEST, apis.METADATA.key, 1, 1, encode_message(MetadataRequest()))
        before = set(broker.registry.connections)
        _, writer = await greeted(port, request * (limits.MAX_PIPELINED_REQUESTS - 1))
        (connection,) = broker.registry.connections - before
        assert isinstance(connection, ServerConnection)
        await soon(lambda: connection._in_flight == limits.MAX_PIPELINED_REQUESTS - 1)

        # The frame gets memory only if it begins in the read that fills the pipeline. One small write is read whole.
        large = large_frame(2 * MIB)
        writer.write(request + large[:100])
        await soon(lambda: connection._in_flight == limits.MAX_PIPELINED_REQUESTS)
        assert connection._assembler.reserved == len(large)

        writer.write(large[100:])
        await soon(lambda: len(connection._waiting) == 1)
        assert connection._assembler.is_idle
        gate.set_result(Reply(EMPTY_METADATA))
        await soon(lambda: broker.seen[-1].api is apis.PRODUCE)
        writer.close()


async def test_reading_pauses_while_the_budget_is_exceeded() -> None:
    async with served() as (broker, client, port):
        budget = broker.registry.budget
        budget.take(2 * budget.limit)
        before = len(broker.seen)
        await client.start_call(apis.METADATA, MetadataRequest())  # is read, and then its connection no more
        late = client.start_call(apis.METADATA, MetadataRequest())
        _, writer = await greeted(port, b"")
        assert not late.done()
        assert len(broker.seen) == before + 1
        budget.release(2 * budget.limit)
        async with asyncio.timeout(5):
            await late
        writer.close()


async def test_a_small_frame_with_memory_is_read_to_its_end_while_the_budget_is_over() -> None:
    """Else frames that have begun would keep each other's memory, and nothing would ever be over."""
    async with served() as (broker, client, port):
        budget = broker.registry.budget
        frame = large_frame(10 * KIB)
        _, writer = await greeted(port, frame[:5000])
        await soon(lambda: budget.used == len(frame))
        budget.take(2 * budget.limit)
        await client.start_call(apis.METADATA, MetadataRequest())
        writer.write(frame[5000:6000])
        await soon(lambda: any(len(c._assembler._partial) == 6000 for c in broker.registry.connections))  # type: ignore[attr-defined]
        writer.write(frame[6000:] + large_frame(20 * KIB))
        await soon(lambda: len(broker.seen) == 3)
        assert len(broker.seen[-1].payload) == 10 * KIB
        budget.release(2 * budget.limit)
        await soon(lambda: len(broker.seen) == 4)
        writer.close()


async def test_bytes_that_came_early_wait_for_memory_too() -> None:
    async with served() as (broker, _, _):
        budget = broker.registry.budget
        for _ in range(budget.limit // MIB):
            budget.take(MIB)
        (connection,) = broker.registry.connections
        assert isinstance(connection, ServerConnection)
        sizes = [300 * KIB, 10, 100 * KIB]
        connection.feed(b"".join(map(large_frame, sizes)))
        assert budget.waiting == 1
        assert len(broker.seen) == 1
        await asyncio.sleep(0.002)  # uvloop's clock knows whole milliseconds
        budget.release(MIB)
        assert broker.registry.memory_waits == 1
        assert 0 < broker.registry.wait_seconds_by_limit["memory"] < 60
        assert [len(seen.payload) for seen in broker.seen[1:]] == sizes
        assert budget.used == budget.limit - MIB


async def test_a_request_is_counted_until_its_background_work_ends() -> None:
    """A timely response does not mean that the request's bytes are released."""
    async with served() as (broker, client, _):
        payload_released = asyncio.get_running_loop().create_future()
        broker.respond = lambda _: Reply(EMPTY_METADATA, (), payload_released)
        await client.start_call(apis.METADATA, MetadataRequest())
        assert broker.registry.budget.used > 0
        await client.start_call(apis.PRODUCE, ProduceRequest([]))
        assert broker.registry.budget.used > 0
        await client.aclose()
        payload_released.set_result(None)
        await asyncio.sleep(0)
        assert broker.registry.budget.used == 0


# -- the end ----------------------------------------------------------------------------------------------------


async def test_shutdown_completes_requests_queued_behind_the_pipeline_bound() -> None:
    """B4: shutdown does not wait for its full timeout, and requests already read get a response."""
    async with served() as (broker, _, port):
        gate = asyncio.get_running_loop().create_future()
        broker.respond = lambda _: asyncio.shield(gate)
        before = set(broker.registry.connections)
        reader, writer = await greeted(port, b"")
        (connection,) = broker.registry.connections - before
        assert isinstance(connection, ServerConnection)
        request = pack_frame(Kind.REQUEST, apis.METADATA.key, 1, 1, encode_message(MetadataRequest()))
        connection.feed(request * (limits.MAX_PIPELINED_REQUESTS + 44))
        await soon(lambda: len(connection._waiting) == 44)
        closing = asyncio.ensure_future(broker.registry.close(timeout=60))
        await asyncio.sleep(0)
        assert not closing.done()
        gate.set_result(Reply(EMPTY_METADATA))
        async with asyncio.timeout(5):
            responses = await reader.read()
            await closing
        kinds = []
        while responses:
            header = parse_frame_header(responses[:FRAME_SIZE], MIB, MIB)
            kinds.append(header.kind)
            if header.kind == Kind.ERROR:
                assert isinstance(
                    decode_error(responses[FRAME_SIZE : FRAME_SIZE + header.body_size]), BrokerShuttingDown
                )
            responses = responses[FRAME_SIZE + header.body_size :]
        assert kinds == [Kind.RESPONSE] * limits.MAX_PIPELINED_REQUESTS + [Kind.ERROR] * 44
        writer.close()


@pytest.mark.parametrize(("per_second", "samples"), [(17, 10), (170, 100), (17 * 64, 160)])
async def test_a_busy_api_is_sampled_at_most_twenty_times_a_second(per_second: int, samples: int) -> None:
    async with served() as (broker, _, _):
        sample = broker.registry.stage_timer_if_sampled
        assert sum(sample(apis.PRODUCE, n / per_second) is not None for n in range(10 * per_second)) == samples


async def test_the_stages_of_one_request_of_many_are_measured() -> None:
    """Of each API, the first too; and times are finer than the milliseconds of uvloop's clock."""
    async with served() as (broker, client, _):
        reported: list[tuple[str, float, Stages | None]] = []
        broker.registry.observe = lambda api, seconds, error, stages: reported.append((api.name, seconds, stages))
        broker.seen.clear()
        for _ in range(SAMPLE_INTERVAL + 1):
            await client.call(apis.METADATA, MetadataRequest(), MetadataResponse, timeout=5)
            broker.registry._no_sample_before.clear()  # as if the requests were far apart
        await client.start_call(apis.FETCH, FetchRequest([]))
        measured = [number for number, request in enumerate(broker.seen) if request.stages is not None]
        assert measured == [0, SAMPLE_INTERVAL, SAMPLE_INTERVAL + 1]
        assert [number for number, (_, _, stages) in enumerate(reported) if stages is not None] == measured
        assert all(seconds > 0 for _, seconds, _ in reported)
        stages = reported[0][2]
        assert stages is not None
        assert 0 < stages.seconds["queue"] < reported[0][1]
