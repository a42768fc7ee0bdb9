"""Transaction markers: the batches that end a producer's transaction in one partition (T4).

A marker has one offset and no records, so clients that predate transactions skip it. Its base timestamp field holds the
Raft index of the decision to commit or abort. Its maximum timestamp is the time at which the marker was written.
"""

from __future__ import annotations

from flyq.host.filesystem import Buffer
from flyq.records.header import CONTROL, HEADER_SIZE, MAGIC, TRANSACTIONAL, BatchHeader, parse_header, seal

COMMIT = 1 << 9
"""The attribute that distinguishes a commit marker from an abort marker."""


def marker_batch(producer_id: int, producer_epoch: int, *, commit: bool, index: int, now_ms: int) -> bytearray:
    """Build the marker for the decision at Raft `index`. The leader sets its offset and leader epoch."""
    attributes = TRANSACTIONAL | CONTROL | (COMMIT if commit else 0)
    batch = bytearray(HEADER_SIZE)
    seal(batch, BatchHeader(0, 0, -1, MAGIC, 0, attributes, 0, index, now_ms, producer_id, producer_epoch, -1, 0), 0)
    return batch


def is_marker(header: BatchHeader) -> bool:
    """Return whether the batch is a commit or abort marker."""
    return bool(header.attributes & CONTROL)


def is_transactional_data(header: BatchHeader) -> bool:
    """Return whether the batch holds records that the producer's next marker commits or aborts."""
    return header.attributes & (TRANSACTIONAL | CONTROL) == TRANSACTIONAL


def without_transaction(batch: Buffer) -> bytearray:
    """Copy a batch of a committed transaction as an ordinary batch, which needs no marker."""
    header, plain = parse_header(batch), bytearray(batch)
    seal(plain, header._replace(attributes=header.attributes & ~TRANSACTIONAL), header.codec)
    return plain


def commits(marker: BatchHeader) -> bool:
    """Return whether the marker commits its transaction."""
    return bool(marker.attributes & COMMIT)


def decision_index(marker: BatchHeader) -> int:
    """Return the Raft index of the marker's decision, or 0 if a leader wrote it on its own (T11, U12)."""
    return marker.base_timestamp
