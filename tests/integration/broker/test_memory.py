"""A broker under attack keeps serving, and its memory grows by at most 64 MiB (I18).

Each broker runs in its own process, so that only its memory is measured. One broker per event loop implementation is
tested, concurrently.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from flyq.model.limits import MAX_METADATA_UNAUTHENTICATED, MAX_PAYLOAD, MIB
from flyq.model.messages import core as m
from flyq.net.client import ClientConnection
from flyq.protocol import apis
from flyq.protocol.codec import encode_message
from flyq.protocol.frame import FRAME_SIZE, Kind, pack_frame
from flyq.records.builder import build_batch
from flyq.records.message import Message
from tests.support.brokers.measured_process import UPGRADE, Victim, attackable
from tests.support.loops import FACTORIES
from tests.support.timeouts import HANG_SECONDS

pytestmark = pytest.mark.slow

ALLOWED = 64 * MIB
HELLO = pack_frame(Kind.REQUEST, 0, 1, 1, encode_message(m.ApiVersionsRequest("stranger")))

Attack = Callable[["Victim"], Awaitable[list[asyncio.StreamWriter]]]


@pytest.fixture
async def victims(tmp_path: Path) -> AsyncIterator[dict[str, Victim]]:
    """By the name of the event loop."""
    async with AsyncExitStack() as stack:
        entered = [stack.enter_async_context(attackable(tmp_path / name, name)) for name in FACTORIES]
        yield dict(zip(FACTORIES, await asyncio.gather(*entered), strict=True))


def frame(api: apis.Api, message: m.Message, payload: int = 0) -> bytes:
    return pack_frame(Kind.REQUEST, api.key, 1, 7, encode_message(message), payload)


async def large_frames_that_never_end(victim: Victim) -> list[asyncio.StreamWriter]:
    """100 connections announce 32 MiB each and send 8 of them."""
    request = frame(apis.PRODUCE, m.ProduceRequest([m.ProducePartition(victim.topic_id, 0, MAX_PAYLOAD)]), MAX_PAYLOAD)
    writers = [await victim.raw() for _ in range(100)]
    for writer in writers:
        writer.write(HELLO + request + b"\x01" * (1 * MIB))
    return writers


async def many_starts_of_large_frames(victim: Victim) -> list[asyncio.StreamWriter]:
    """400 connections announce 2 MiB each and send 300 KiB: their starts alone are three times the budget."""
    size = 2 * MIB
    request = frame(apis.PRODUCE, m.ProduceRequest([m.ProducePartition(victim.topic_id, 0, size)]), size)
    writers = [await victim.raw() for _ in range(400)]
    for writer in writers:
        writer.write(HELLO + request + b"\x01" * (300 << 10))
    return writers


async def readers_that_never_read(victim: Victim) -> list[asyncio.StreamWriter]:
    """50 connections fetch everything 100 times and read nothing."""
    request = frame(apis.FETCH, m.FetchRequest([m.FetchPartition(victim.topic_id, 0, 0, max_bytes=16 << 20)]))
    writers = []
    for _ in range(50):
        writer = await victim.raw()
        writer.transport.pause_reading()
        writer.write(HELLO + request * 100)
        writers.append(writer)
    return writers


async def large_long_polls(victim: Victim) -> list[asyncio.StreamWriter]:
    """50 connections with 200 long polls each that would gather 16 MiB before they complete."""
    part = m.FetchPartition(victim.topic_id, 0, 31, max_bytes=16 << 20)
    request = frame(apis.FETCH, m.FetchRequest([part], max_wait_ms=2**31 - 1, min_bytes=16 << 20))
    writers = []
    for _ in range(50):
        writer = await victim.raw()
        writer.transport.pause_reading()
        writer.write(HELLO + request * 200)
        writers.append(writer)
    return writers


async def empty_maps(victim: Victim) -> list[asyncio.StreamWriter]:
    """The CBOR that takes most memory per byte, on many connections."""
    cbor = (
        b"\x9a" + (MAX_METADATA_UNAUTHENTICATED - 5).to_bytes(4, "big") + b"\xa0" * (MAX_METADATA_UNAUTHENTICATED - 5)
    )
    writers = [await victim.raw() for _ in range(20)]
    for writer in writers:
        writer.write(pack_frame(Kind.REQUEST, 1, 1, 7, cbor) * 50)
    return writers


async def endless_headers(victim: Victim) -> list[asyncio.StreamWriter]:
    """HTTP that never ends, on many connections."""
    writers = []
    for n in range(100):
        _, writer = await asyncio.open_connection("127.0.0.1", victim.port)
        writer.write(b"GET /v1/binary HTTP/1.1\r\nHost: localhost\r\nx: " + b"a" * (5000 if n % 2 else 4 * MIB))
        writers.append(writer)
    return writers


async def early_bytes(victim: Victim) -> list[asyncio.StreamWriter]:
    """Bytes behind an upgrade that is refused, and behind one that is served."""
    writers = []
    for n in range(60):
        _, writer = await asyncio.open_connection("127.0.0.1", victim.port)
        host = b"localhost" if n % 2 else b"evil.example"
        writer.write(UPGRADE.replace(b"localhost", host) + HELLO[: FRAME_SIZE // 2] + b"\x00" * (4 * MIB))
        writers.append(writer)
    return writers


@pytest.mark.extended_except("large_frames_that_never_end", "readers_that_never_read")
@pytest.mark.parametrize(
    "attack",
    [
        large_frames_that_never_end,
        many_starts_of_large_frames,
        readers_that_never_read,
        large_long_polls,
        empty_maps,
        endless_headers,
        early_bytes,
    ],
)
@pytest.mark.asyncio(loop_factories=["asyncio"])
async def test_memory_under_attack(victims: dict[str, Victim], attack: Attack) -> None:
    measured = await asyncio.gather(*(measure_under_attack(victim, attack) for victim in victims.values()))
    for name, (grown, worst) in zip(victims, measured, strict=True):
        print(f"{attack.__name__}, {name}: {grown / MIB:.0f} MiB, slowest produce {worst * 1000:.0f} ms")
        assert grown <= ALLOWED, f"{attack.__name__}, {name}: {grown / MIB:.0f} MiB"


async def measure_under_attack(victim: Victim, attack: Attack) -> tuple[int, float]:
    """Return the broker's memory growth in bytes and another client's worst latency in seconds."""
    before = victim.memory("VmRSS")
    writers = await attack(victim)
    served = await ClientConnection.open("127.0.0.1", victim.port, timeout=HANG_SECONDS)
    loop = asyncio.get_running_loop()
    until = loop.time() + 2.0
    small = build_batch([Message(b"y")], now_ms=1)
    worst = 0.0
    while loop.time() < until:
        began = loop.time()
        async with asyncio.timeout(HANG_SECONDS):
            request = m.ProduceRequest([m.ProducePartition(victim.topic_id, 0, len(small))])
            response, _ = await served.start_call(apis.PRODUCE, request, [small])
        assert response.partitions[0].error == 0  # type: ignore[attr-defined]
        worst = max(worst, loop.time() - began)
    grown = victim.memory("VmHWM") - before
    for writer in writers:
        writer.transport.abort()
    served.close()
    return grown, worst
