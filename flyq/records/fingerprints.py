"""Digests that recognize a batch in another log, when offsets and leader epochs do not prove it is the same. No I/O."""

from __future__ import annotations

import hashlib

from flyq.host.filesystem import Buffer
from flyq.records.header import (
    HEADER,
    HEADER_SIZE,
    NO_PRODUCER,
    TIMESTAMP_LOG_APPEND,
    TRANSACTIONAL,
    BatchHeader,
    parse_header,
)
from flyq.records.markers import is_marker

NO_FINGERPRINT = -1


def start_fingerprint(batch: Buffer, log_start: int) -> int:
    """Return a 56-bit digest of a log start offset and of the batch that holds the record before it (L16).

    Returns `NO_FINGERPRINT` if compaction has removed records from the batch, because replicas compact independently.
    """
    header = parse_header(batch)
    if header.record_count <= header.last_offset_delta and not is_marker(header):
        return NO_FINGERPRINT
    return int.from_bytes(_digest(header, batch, b"%d" % log_start)[:7], "big")


def retry_fingerprint(batch: Buffer) -> bytes:
    """Return a digest that two batches share only if they are the same write (F10).

    An idempotent producer's retry, or a marker that a new leader writes again, can have another offset, leader epoch
    and broker time. Any other batch must be in the same place, because a client may send equal records twice.
    """
    header = parse_header(batch)
    if header.producer_id != NO_PRODUCER:
        header = header._replace(base_offset=0, leader_epoch=0)
        if is_marker(header):
            header = header._replace(max_timestamp=0)
        elif header.attributes & TIMESTAMP_LOG_APPEND:
            header = header._replace(base_timestamp=0, max_timestamp=0)
    return _digest(header, batch, b"")


def _digest(header: BatchHeader, batch: Buffer, salt: bytes) -> bytes:
    # Compaction clears the transactional flag, which changes the CRC too.
    fields = HEADER.pack(*header._replace(crc=0, attributes=header.attributes & ~TRANSACTIONAL))
    digest = hashlib.sha256(salt + fields)
    digest.update(memoryview(batch)[HEADER_SIZE : header.size])
    return digest.digest()
