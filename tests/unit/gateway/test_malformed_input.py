"""Any input, however it is split, gets a response or a disconnect in bounded time and leaves nothing open."""

from __future__ import annotations

import asyncio
import random
from typing import Any

import pytest

from flyq.model.messages import core as m
from flyq.protocol.codec import encode_message
from flyq.protocol.frame import FRAME_SIZE, Kind, pack_frame
from flyq.protocol.frame_parser import parse_frame_header

UPGRADE = b"GET /v1/binary HTTP/1.1\r\nHost: localhost\r\nConnection: Upgrade\r\nUpgrade: flyq/1\r\n\r\n"
PLAIN = b"GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n"
HELLO = pack_frame(Kind.REQUEST, 0, 1, 77, encode_message(m.ApiVersionsRequest("t")))


def mutated(chance: random.Random) -> bytes:
    """A good conversation with some bytes changed, cut out, repeated or put in."""
    data = bytearray(b"".join(chance.choices([UPGRADE, PLAIN, HELLO, HELLO[:7]], k=chance.randint(1, 4))))
    for _ in range(chance.randint(0, 6)):
        at = chance.randrange(len(data) + 1)
        kind = chance.randrange(4)
        if kind == 0 and data:
            data[at % len(data)] = chance.randrange(256)
        elif kind == 1:
            del data[at : at + chance.randint(1, 30)]
        elif kind == 2:
            data[at:at] = data[at : at + 40]
        else:
            data[at:at] = chance.randbytes(chance.randint(1, 30))
    return bytes(data)


@pytest.mark.parametrize("seed", range(5))
async def test_mutated_conversations(server: Any, seed: int) -> None:
    chance = random.Random(seed)

    async def exchange(data: bytes, cut: int) -> None:
        reader, writer = await server.connect()
        try:
            writer.write(data[:cut])
            await asyncio.sleep(0)
            writer.write(data[cut:])
            writer.write_eof()
            async with asyncio.timeout(20):
                await reader.read()
        except OSError:  # the gateway may close first
            pass
        finally:
            writer.close()

    for _ in range(10):
        batch = [mutated(chance) for _ in range(4)]
        await asyncio.gather(*[exchange(data, chance.randrange(len(data) + 1)) for data in batch])
    assert (await server.get("/livez"))[0] == 200


async def test_the_upgrade_may_be_split_anywhere(server: Any) -> None:
    data = UPGRADE + HELLO
    for cut in range(1, len(data), 3):
        reader, writer = await server.connect()
        writer.write(data[:cut])
        await asyncio.sleep(0)
        writer.write(data[cut:])
        async with asyncio.timeout(10):
            assert (await reader.readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 101 ")
            header = parse_frame_header(await reader.readexactly(FRAME_SIZE), 1 << 20, 0)
        assert header.kind == Kind.RESPONSE and header.correlation_id == 77
        writer.close()
