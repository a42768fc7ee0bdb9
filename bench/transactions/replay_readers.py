"""The readers of the replay benchmark. They count records from batch headers, so that the broker is the bottleneck."""

from __future__ import annotations

import asyncio
import struct
import time
from collections.abc import Awaitable, Callable
from contextlib import aclosing
from functools import partial
from typing import NamedTuple

import aiohttp

from flyq.host.filesystem import Buffer
from flyq.kafka.codec import decode, encode
from flyq.kafka.tables import fetch as kafka
from flyq.model.errors import error_from_code
from flyq.model.limits import MAX_FETCH_BYTES, MIB
from flyq.model.messages import core as m
from flyq.net.client import ClientConnection
from flyq.protocol import apis
from flyq.records.header import ALL_FORMATS, CONTROL, PREFIX_SIZE

_KAFKA_VERSION = 11
_unpack = struct.Struct(">qi9xhi30xi").unpack_from

Positions = dict[int, int]
"""The next offset of each partition."""


class Replay(NamedTuple):
    """Concurrent readers, each of which reads one range of offsets from all partitions, for at most `seconds`."""

    protocol: str
    committed: bool
    address: str
    kafka_address: str
    topic: str
    topic_id: int
    partitions: int
    ranges: list[range]
    seconds: float
    formats: tuple[int, ...] = ALL_FORMATS


class Progress(NamedTuple):
    records: int
    offsets: int


def run(replay: Replay) -> tuple[Progress, float]:
    """Return what all readers have read, and the seconds that they took."""
    start = time.perf_counter()
    return asyncio.run(read_all(replay)), time.perf_counter() - start


async def read_all(replay: Replay) -> Progress:
    read = {"native": _native, "kafka": _kafka, "http": _http}[replay.protocol]
    each = await asyncio.gather(*(read(replay, offsets) for offsets in replay.ranges))
    return Progress(sum(progress.records for progress in each), sum(progress.offsets for progress in each))


async def _read_range(
    replay: Replay, offsets: range, fetch: Callable[[Positions], Awaitable[list[tuple[int, Buffer]]]]
) -> Progress:
    positions, records = dict.fromkeys(range(replay.partitions), offsets.start), 0
    deadline = time.perf_counter() + replay.seconds
    while time.perf_counter() < deadline and (unread := {p: at for p, at in positions.items() if at < offsets.stop}):
        for partition, data in await fetch(unread):
            position = 0
            while position < len(data):
                base, length, attributes, delta, count = _unpack(data, position)
                if base < offsets.stop and not attributes & CONTROL:
                    records += count
                position, positions[partition] = position + PREFIX_SIZE + length, min(base + delta + 1, offsets.stop)
    return Progress(records, sum(at - offsets.start for at in positions.values()))


async def _native(replay: Replay, offsets: range) -> Progress:
    async def fetch(connection: ClientConnection, positions: Positions) -> list[tuple[int, Buffer]]:
        wanted = [m.FetchPartition(replay.topic_id, partition, offset) for partition, offset in positions.items()]
        request = m.FetchRequest(wanted, formats=replay.formats, read_uncommitted=not replay.committed)
        response, payload = await connection.start_call(apis.FETCH, request)
        assert isinstance(response, m.FetchResponse)
        found: list[tuple[int, Buffer]] = []
        for result in response.partitions:
            if result.error:
                raise error_from_code(result.error, result.message, result.details)
            found.append((result.partition, payload[: result.size]))
            payload = payload[result.size :]
        return found

    host, _, port = replay.address.rpartition(":")
    async with aclosing(await ClientConnection.open(host, int(port), client_id="bench", timeout=30)) as connection:
        return await _read_range(replay, offsets, partial(fetch, connection))


def kafka_frame(api_key: int, version: int, body: Buffer = b"") -> bytes:
    """Return a Kafka request of a version that is not flexible."""
    return struct.pack(">ihhih", 10 + len(body), api_key, version, 0, 0) + body


async def _kafka(replay: Replay, offsets: range) -> Progress:
    async def fetch(positions: Positions) -> list[tuple[int, Buffer]]:
        wanted = [kafka.FetchPartition(p, fetch_offset=at, partition_max_bytes=MIB) for p, at in positions.items()]
        topics = [kafka.FetchTopic(replay.topic, partitions=wanted)]
        request = kafka.FetchRequest(max_bytes=MAX_FETCH_BYTES, isolation_level=int(replay.committed), topics=topics)
        writer.write(kafka_frame(1, _KAFKA_VERSION, encode(request, _KAFKA_VERSION, False)))
        frame = await reader.readexactly(int.from_bytes(await reader.readexactly(4)))
        results = decode(kafka.FetchResponse, _KAFKA_VERSION, False, frame[4:]).responses[0].partitions
        if errors := [result.error_code for result in results if result.error_code]:
            raise RuntimeError(f"a fetch failed with the error codes {errors}")
        return [(result.partition_index, result.records or b"") for result in results]

    host, _, port = replay.kafka_address.rpartition(":")
    reader, writer = await asyncio.open_connection(host, int(port))
    try:
        return await _read_range(replay, offsets, fetch)
    finally:
        writer.close()


async def _http(replay: Replay, offsets: range) -> Progress:
    positions, records = dict.fromkeys(range(replay.partitions), offsets.start), 0
    deadline = time.perf_counter() + replay.seconds
    url = f"http://{replay.address}/v1/topics/{replay.topic}/records"
    query = {"limit": "500", "isolation_level": "read_committed" if replay.committed else "read_uncommitted"}
    async with aiohttp.ClientSession(raise_for_status=True) as session:
        while time.perf_counter() < deadline and (
            cursor := ",".join(f"{p}:{at}" for p, at in positions.items() if at < offsets.stop)
        ):
            async with session.get(url, params=query | {"cursor": cursor}) as response:
                page = await response.json()
            records += sum(record["offset"] < offsets.stop for record in page["records"])
            for part in page["cursor"].split(","):
                partition, offset = map(int, part.split(":"))
                positions[partition] = min(offset, offsets.stop)
    return Progress(records, sum(at - offsets.start for at in positions.values()))
