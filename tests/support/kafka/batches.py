"""Builds and reads magic 2 batches with aiokafka, independently of FlyQ's own code."""

from __future__ import annotations

from collections.abc import Iterable

from aiokafka.record.default_records import DefaultRecordBatch, _DefaultRecordBatchBuilderPy
from cramjam import lz4
from fastcrc.crc32 import iscsi as crc32c

from flyq.host.filesystem import Buffer
from flyq.model.errors import error_from_code
from flyq.model.messages.core import FetchPartition, FetchRequest, ProducePartition, ProduceRequest
from flyq.net.client import ClientConnection
from flyq.protocol import apis
from flyq.records.checks.record_check import RecordCheck
from flyq.records.checks.validation import check_produced
from flyq.records.header import HEADER, HEADER_SIZE, iter_headers, parse_header
from flyq.records.message import StoredRecord

CODECS = ("none", "gzip", "snappy", "lz4", "zstd")
"""Indexed by Kafka's codec id."""


def kafka_batch(records: Iterable[StoredRecord], codec: str = "none", **fields: int) -> bytes:
    """Build a batch. Record offsets are relative to the batch, and `fields` override header fields."""
    builder = _DefaultRecordBatchBuilderPy(2, CODECS.index(codec), 0, -1, -1, -1, 2**30)
    for record in records:
        builder.append(record.offset, record.timestamp, record.key, record.value, list(record.headers))
    return changed(builder.build(), **fields)


def lz4_batch_with_checksums(records: Iterable[StoredRecord], content_checksum: bool = False, **fields: int) -> bytes:
    """Build a batch with block checksums, as FlyQ 0.11.0 compressed it."""
    plain = kafka_batch(records)
    compressor = lz4.Compressor(level=1, content_checksum=content_checksum, block_linked=False)
    compressor.compress(plain[HEADER_SIZE:])
    return changed(plain, bytes(compressor.finish()), attributes=CODECS.index("lz4"), **fields)


def changed(batch: Buffer, body: bytes | None = None, **fields: int) -> bytes:
    """Replace the body or header fields, and update the length and CRC."""
    body = bytes(batch[HEADER_SIZE:]) if body is None else body
    header = parse_header(batch)._replace(batch_length=49 + len(body), **fields)
    return HEADER.pack(*header._replace(crc=crc32c(HEADER.pack(*header)[21:] + body))) + body


def kafka_records(data: Buffer) -> list[StoredRecord]:
    records = []
    for position, header in iter_headers(data):
        batch = DefaultRecordBatch(bytes(data[position : position + header.size]))
        assert header.magic == 2
        assert not header.is_hole
        assert batch.validate_crc()
        for r in batch:
            timestamp = -1 if r.timestamp is None else r.timestamp
            records.append(StoredRecord(r.offset, timestamp, r.key, r.value, tuple(r.headers)))
    return records


def sample(count: int, timestamp: int = 1000) -> list[StoredRecord]:
    headers = (("trace", b"abc"), ("größe", None), ("trace", b""))
    return [StoredRecord(n, timestamp + n, b"k%d" % n, b"%d" % n + bytes(100), headers[: n % 4]) for n in range(count)]


async def produce_batch(connection: ClientConnection, topic_id: int, batch: bytes) -> int:
    """Append a batch of either format to partition 0 through the native port, and return its offset."""
    request = ProduceRequest([ProducePartition(topic_id, 0, len(batch))], format=parse_header(batch).magic)
    response, _ = await connection.start_call(apis.PRODUCE, request, [batch])
    (result,) = response.partitions
    if result.error:
        raise error_from_code(result.error, result.message, result.details)
    return result.base_offset


async def fetch_batches(connection: ClientConnection, topic_id: int, *formats: int) -> bytes:
    """Read partition 0 from offset 0 to its end, and check that the batches are contiguous."""
    data, offset = b"", 0
    while True:
        request = FetchRequest([FetchPartition(topic_id, 0, offset)], 0, formats=formats)
        response, payload = await connection.start_call(apis.FETCH, request)
        (result,) = response.partitions
        if result.error:
            raise error_from_code(result.error, result.message, result.details)
        for _, header in iter_headers(payload):
            assert header.base_offset == offset
            offset = header.next_offset
        data += payload
        if offset == result.high_watermark:
            return data


def checked_records(data: Buffer, *, keyed: bool = False, now_ms: int = 1, **options: int) -> bytes:
    """Validate produced batches as a broker's worker does. Returns the bytes that it would append."""
    copy = memoryview(bytearray(data))
    magic = parse_header(copy).magic
    check = RecordCheck(copy, check_produced(copy, magic=magic), keyed=keyed, now_ms=now_ms, **options)
    while (result := check.step()) is None:
        pass
    assert result[1] == check_produced(result[0], magic=magic)
    return bytes(result[0])
