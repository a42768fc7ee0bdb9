"""Builds and reads magic 2 batches with aiokafka, independently of FlyQ's own code."""

from __future__ import annotations

from collections.abc import Iterable

from aiokafka.record.default_records import DefaultRecordBatch, _DefaultRecordBatchBuilderPy
from fastcrc.crc32 import iscsi as crc32c

from flyq.host.filesystem import Buffer
from flyq.records.header import HEADER_SIZE, iter_headers, pack_header, parse_header
from flyq.records.message import StoredRecord

CODECS = ("none", "gzip", "snappy", "lz4", "zstd")
"""In the order of Kafka's numbers."""


def kafka_batch(records: Iterable[StoredRecord], codec: str = "none", **fields: int) -> bytes:
    """Offsets are relative to the batch; `fields` replace those of the header."""
    builder = _DefaultRecordBatchBuilderPy(2, CODECS.index(codec), 0, -1, -1, -1, 2**30)
    for record in records:
        builder.append(record.offset, record.timestamp, record.key, record.value, list(record.headers))
    return changed(builder.build(), **fields)


def changed(batch: Buffer, body: bytes | None = None, **fields: int) -> bytes:
    """Replace the body or header fields, and update the length and CRC."""
    body = bytes(batch[HEADER_SIZE:]) if body is None else body
    header = parse_header(batch)._replace(batch_length=49 + len(body), **fields)
    return pack_header(header._replace(crc=crc32c(pack_header(header)[21:] + body))) + body


def kafka_records(data: Buffer) -> list[StoredRecord]:
    records = []
    for at, header in iter_headers(data):
        batch = DefaultRecordBatch(bytes(data[at : at + header.size]))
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
