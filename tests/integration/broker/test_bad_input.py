"""Malformed requests get a clear, typed error, without affecting other clients or losing data."""

from __future__ import annotations

import asyncio
import struct
from collections.abc import AsyncIterator, Callable
from typing import Any

import pytest

from flyq.model import errors as e
from flyq.model.cbor import encode
from flyq.model.limits import MAX_METADATA, MAX_METADATA_UNAUTHENTICATED, MAX_PAYLOAD
from flyq.model.messages import core as m
from flyq.protocol import apis
from flyq.protocol.codec import decode_error, decode_message, encode_message
from flyq.protocol.frame import FRAME, FRAME_SIZE, Kind, pack_frame
from flyq.protocol.frame_parser import parse_frame_header
from flyq.records.builder import build_batch, hole_batch
from flyq.records.header import CRC_FROM, HEADER_SIZE, computed_crc, parse_header
from flyq.records.message import Message

pytestmark = pytest.mark.slow

HELLO = pack_frame(Kind.REQUEST, 0, 1, 1, encode_message(m.ApiVersionsRequest("stranger")))
SECONDS = 15


class RawClient:
    """A raw connection after the 101."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader = reader
        self.writer = writer

    def send(self, *data: bytes) -> None:
        self.writer.write(b"".join(data))

    async def frame(self) -> tuple[Any, bytes]:
        async with asyncio.timeout(SECONDS):
            header = parse_frame_header(await self.reader.readexactly(FRAME_SIZE), 1 << 24, 1 << 27)
            return header, await self.reader.readexactly(header.body_size)

    async def error(self) -> e.FlyqError:
        header, body = await self.frame()
        assert header.kind == Kind.ERROR, f"a frame of kind {header.kind}"
        return decode_error(body)

    async def ends(self) -> bool:
        """The connection is closed from the other side."""
        async with asyncio.timeout(SECONDS):
            try:
                return await self.reader.read() == b""
            except ConnectionError:
                return True


@pytest.fixture
async def raw_client(rig: Any) -> AsyncIterator[RawClient]:
    """Beside a well-behaved client, who notices nothing and whose records are all there at the end."""
    await rig.create("good")
    await rig.produce("good", b"before")
    raw_client = RawClient(*await rig.raw())
    yield raw_client
    assert (await rig.produce("good", b"after")).base_offset == 1
    assert await rig.values("good") == [b"before", b"after"]
    assert (await rig.http("/healthz"))[0] == 200
    raw_client.writer.close()


def header(
    magic: bytes = b"FQ",
    version: int = 1,
    kind: int = 1,
    api: int = 0,
    api_version: int = 1,
    flags: int = 0,
    correlation: int = 1,
    metadata: int = 0,
    payload: int = 0,
    crc: int = 0,
) -> bytes:
    return FRAME.pack(magic, version, kind, api, api_version, flags, correlation, metadata, payload, crc)


@pytest.mark.parametrize(
    ("data", "error"),
    [
        (b"\x00" * 64, e.MalformedFrame),
        (b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n", e.MalformedFrame),
        (header(magic=b"QF"), e.MalformedFrame),
        (header(version=9), e.UnsupportedVersion),
        (header(kind=0), e.MalformedFrame),
        (header(kind=9), e.MalformedFrame),
        (header(flags=1), e.MalformedFrame),
        (header(crc=1), e.MalformedFrame),
        (header(metadata=MAX_METADATA_UNAUTHENTICATED + 1), e.FrameTooLarge),
        (header(metadata=2**32 - 1), e.FrameTooLarge),
        (header(payload=MAX_PAYLOAD + 1), e.FrameTooLarge),
        (header(payload=2**32 - 1), e.FrameTooLarge),
        (HELLO[:-1] + b"\xff", e.MalformedFrame),
        (pack_frame(Kind.RESPONSE, 0, 1, 1, HELLO[FRAME_SIZE:]), e.MalformedFrame),
    ],
)
async def test_broken_frames_get_an_error_frame_and_a_disconnect(
    raw_client: RawClient, data: bytes, error: type[e.FlyqError]
) -> None:
    raw_client.send(data)
    assert type(await raw_client.error()) is error
    assert await raw_client.ends()


async def test_after_the_greeting_metadata_may_be_larger(raw_client: RawClient) -> None:
    raw_client.send(HELLO)
    assert (await raw_client.frame())[0].kind == Kind.RESPONSE
    names = ["t" * 200] * 900
    raw_client.send(pack_frame(Kind.REQUEST, 1, 1, 2, encode_message(m.MetadataRequest(names))))
    assert (await raw_client.frame())[0].kind == Kind.RESPONSE
    raw_client.send(header(metadata=MAX_METADATA + 1))
    assert type(await raw_client.error()) is e.FrameTooLarge


@pytest.mark.parametrize(
    ("api", "version", "error"),
    [
        (999, 1, e.UnknownApi),
        (0xFFFF, 0, e.UnknownApi),
        (0, 0, e.UnsupportedVersion),
        (1, 99, e.UnsupportedVersion),
    ],
)
async def test_unknown_apis_and_versions_keep_the_connection(
    raw_client: RawClient, api: int, version: int, error: type[e.FlyqError]
) -> None:
    raw_client.send(pack_frame(Kind.REQUEST, api, version, 5, b"\xa0"), HELLO)
    found = await raw_client.error()
    assert type(found) is error
    if error is e.UnsupportedVersion:
        assert found.details["max_version"] == 1
    head, body = await raw_client.frame()
    assert head.kind == Kind.RESPONSE
    assert decode_message(m.ApiVersionsResponse, body).apis


CYCLE = bytes.fromhex("d81c81d81d00")  # tag 28 [tag 29 0]: a list that holds itself


@pytest.mark.parametrize(
    "cbor",
    [
        b"",
        b"\xff",
        b"\xf6",
        b"\x80",
        encode({"topics": [1, 2]}),
        encode({"topics": "x"}),
        encode({"topics": ["x" * 256]}),
        encode({"topics": ["x"] * 1001}),
        encode({"after": None}),
        encode({"topics": None}) + b"\x00",
        encode({"topics": None})[:-1],
        b"\xbf\x66topics\xf6\xff",  # an endless map
        b"\xa1\x66topics\x9f\x61a\xff",  # an endless array
        b"\xa1\x66topics" + CYCLE,
        b"\xa1\x66topics\xd8\x23\x64(a+)",  # tag 35: a regular expression
        b"\xc0" + encode({}),
        b"\xd9\xd9\xf7" + encode({}),
        b"\xa1\x66topics" + b"\x81" * 5000 + b"\xf6",
        b"\xa1\x66topics\x9b\xff\xff\xff\xff\xff\xff\xff\xff",  # an array of 2^64-1
        b"\xa1\x66topics\x9a\x7f\xff\xff\xff",
        b"\xa1\x7b\xff\xff\xff\xff\xff\xff\xff\xff",
        b"\xa2\x65after\x60\x65after\x60",  # the same key twice
        b"\xa1\x01\x02",
        b"\x80" + b"\xa0" * 60_000,
    ],
)
async def test_metadata_that_is_not_strict_cbor(raw_client: RawClient, cbor: bytes) -> None:
    raw_client.send(pack_frame(Kind.REQUEST, 1, 1, 5, cbor), HELLO)
    error = await raw_client.error()
    assert type(error) is e.InvalidRequest
    assert error.message
    assert (await raw_client.frame())[0].kind == Kind.RESPONSE


@pytest.mark.parametrize(
    ("api", "fields"),
    [
        (apis.PRODUCE, {"partitions": [{"topic_id": -1, "partition": 0}]}),
        (apis.PRODUCE, {"partitions": [{"topic_id": 1, "partition": -1}]}),
        (apis.PRODUCE, {"partitions": [{"topic_id": 1, "partition": 0, "size": -5}]}),
        (apis.PRODUCE, {"partitions": [], "acks": 2}),
        (apis.PRODUCE, {"partitions": [], "timeout_ms": 2**31}),
        (apis.PRODUCE, {"partitions": [{"topic_id": 2**63, "partition": 0}]}),
        (apis.FETCH, {"partitions": [{"topic_id": 1, "partition": 0, "offset": -1}]}),
        (apis.FETCH, {"partitions": [{"topic_id": 1, "partition": 0}] * 2001}),
        (apis.LIST_OFFSETS, {"partitions": [{"topic_id": 1, "partition": 0, "at": -6}]}),
        (apis.DELETE_RECORDS, {"partitions": [{"topic_id": 1, "partition": 0, "before_offset": -2}]}),
        (apis.CREATE_TOPICS, {"topics": [{"name": "a", "replication_factor": -1}]}),
        (apis.CREATE_TOPICS, {"topics": [{"name": "a", "configs": {f"x{n}": "" for n in range(101)}}]}),
        (apis.DESCRIBE_LOGS, {"after": ["a"]}),
        (apis.DESCRIBE_LOGS, {"after": [1, "a"]}),
    ],
)
async def test_fields_out_of_their_range(raw_client: RawClient, api: apis.Api, fields: dict[str, Any]) -> None:
    raw_client.send(HELLO)
    await raw_client.frame()
    raw_client.send(pack_frame(Kind.REQUEST, api.key, 1, 5, encode(fields)))
    assert type(await raw_client.error()) is e.InvalidRequest


# -- batches ----------------------------------------------------------------------------------------------


def good(count: int = 3) -> bytearray:
    return build_batch([Message(b"v%d" % n) for n in range(count)], now_ms=1_700_000_000_000)


def changed(at: int, form: str, value: int, *, seal: bool = True) -> Callable[[], bytearray]:
    """A good batch with one header field changed, and the checksum right again."""

    def make() -> bytearray:
        data = good()
        struct.pack_into(form, data, at, value)
        if seal:
            data[CRC_FROM - 4 : CRC_FROM] = computed_crc(data, 0, len(data)).to_bytes(4, "big")
        return data

    return make


@pytest.mark.parametrize(
    "make",
    [
        pytest.param(lambda: bytearray(), id="empty"),
        pytest.param(lambda: good()[: HEADER_SIZE - 1], id="half a header"),
        pytest.param(lambda: good()[:-1], id="one byte short"),
        pytest.param(lambda: good() + b"\x00", id="one byte more"),
        pytest.param(lambda: good() + b"\x00" * HEADER_SIZE, id="zeros behind"),
        pytest.param(lambda: bytearray(200), id="all zeros"),
        pytest.param(lambda: bytearray(b"\xff" * 200), id="all ones"),
        pytest.param(changed(8, ">i", -1), id="negative length"),
        pytest.param(changed(8, ">i", 2**31 - 1), id="huge length"),
        pytest.param(changed(8, ">i", 48), id="length of a header"),
        pytest.param(changed(16, ">b", 2), id="Kafka's format"),
        pytest.param(changed(16, ">b", 99), id="unknown format"),
        pytest.param(changed(17, ">I", 0, seal=False), id="wrong checksum"),
        pytest.param(changed(len(good()) - 1, ">b", 0, seal=False), id="flipped body"),
        pytest.param(changed(21, ">h", 7), id="unknown codec"),
        pytest.param(changed(21, ">h", 1 << 4), id="transactional"),
        pytest.param(changed(21, ">h", 1 << 5), id="control"),
        pytest.param(changed(21, ">h", 1 << 8), id="hole bit"),
        pytest.param(changed(21, ">h", -1), id="all attributes"),
        pytest.param(changed(23, ">i", 9), id="too large last delta"),
        pytest.param(changed(23, ">i", -1), id="negative last delta"),
        pytest.param(changed(57, ">i", 4), id="too large count"),
        pytest.param(changed(57, ">i", 0), id="count zero"),
        pytest.param(changed(57, ">i", -3), id="negative count"),
        pytest.param(changed(27, ">q", -1), id="negative timestamp"),
        pytest.param(changed(35, ">q", 1), id="max below base timestamp"),
        pytest.param(changed(35, ">q", 2**63 - 1), id="timestamp overflow"),
        pytest.param(changed(43, ">q", -7), id="negative producer"),
        pytest.param(lambda: hole_batch(0, 10, 1), id="a hole"),
        pytest.param(lambda: good() + good()[:-2], id="a good batch before a short one"),
    ],
)
async def test_wrong_batches_are_refused_and_nothing_is_appended(
    rig: Any, raw_client: RawClient, make: Callable[[], bytearray]
) -> None:
    for acks in (-1, 1):
        result = await rig.produce_batch("good", make(), acks=acks)
        kind = type(e.error_from_code(result.error, result.message))
        assert kind in (e.CorruptBatch, e.InvalidBatch, e.UnsupportedCodec, e.RecordTooLarge)
        assert result.message


async def test_offsets_and_epochs_of_a_client_are_not_trusted(rig: Any) -> None:
    """base_offset and leader_epoch stand outside the checksum: the leader writes its own (L2)."""
    await rig.create("good")
    data = good()
    struct.pack_into(">q", data, 0, 10**12)
    struct.pack_into(">i", data, 12, 77)
    assert (await rig.produce_batch("good", data)).base_offset == 0
    _, payload = await rig.call(apis.FETCH, m.FetchRequest([m.FetchPartition(rig.topics["good"], 0)]))
    stored = parse_header(payload)
    assert (stored.base_offset, stored.leader_epoch) == (0, 1)


# -- slow, silent, many -----------------------------------------------------------------------------------


async def test_bytes_one_at_a_time_are_served(raw_client: RawClient) -> None:
    for byte in HELLO:
        raw_client.send(bytes([byte]))
        await raw_client.writer.drain()
    assert (await raw_client.frame())[0].kind == Kind.RESPONSE


async def test_a_connection_closed_in_the_middle_of_a_produce_appends_nothing(rig: Any, raw_client: RawClient) -> None:
    data = good()
    part = m.ProducePartition(rig.topics["good"], 0, len(data))
    frame = pack_frame(Kind.REQUEST, apis.PRODUCE.key, 1, 3, encode_message(m.ProduceRequest([part])), len(data))
    raw_client.send(HELLO, frame, bytes(data[:-1]))
    await raw_client.frame()
    raw_client.writer.transport.abort()  # the fixture looks at what is in the log


async def test_a_client_that_never_reads_does_not_block_others(rig: Any, raw_client: RawClient) -> None:
    """The client requests far more than the socket buffers hold, and reads nothing."""
    await rig.create("big")
    for _ in range(8):
        await rig.produce("big", b"x" * 500_000)
    fetch = m.FetchRequest([m.FetchPartition(rig.topics["big"], 0, 0, max_bytes=8 << 20)], max_wait_ms=0)
    raw_client.send(HELLO)
    for n in range(200):
        raw_client.send(pack_frame(Kind.REQUEST, apis.FETCH.key, 1, n + 2, encode_message(fetch)))
    for n in range(20):
        assert (await rig.produce("big", b"y")).error == 0
        assert len((await rig.fetch("big", 8))[1]) == n + 1


async def test_many_idle_connections(rig: Any, raw_client: RawClient) -> None:
    silent = [await asyncio.open_connection("127.0.0.1", rig.port) for _ in range(200)]
    for _, writer in silent[::2]:
        writer.write(b"GET /v1/binary HTTP/1.1\r\nHos")
    assert (await rig.http("/livez"))[0] == 200
    for _, writer in silent:
        writer.close()
