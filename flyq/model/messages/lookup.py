"""Finding records by a secondary index (the topic's `index.secondary`)."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, field

from flyq.model.limits import MAX_LOOKUP_BYTES, MAX_LOOKUP_HITS, MAX_LOOKUP_VALUE
from flyq.model.messages.core import NO_EPOCH, Epoch, Formats, Message, Name, PartitionRef, PartitionResult

FROM_EDGE = -1
"""Begin at the log's start, or, newest first, at the high watermark."""
ALL_FOUND = -1
"""`next` of an answer: everything was looked at."""


class LookupPartition(PartitionRef):
    """`start`: the first offset wanted, or, newest first, the one behind the last wanted: `next` of the last answer."""

    start: Annotated[int, Meta(ge=FROM_EDGE, le=2**63 - 1)] = FROM_EDGE
    leader_epoch: Epoch = NO_EPOCH


class LookupRequest(Message):
    """Records of one partition in which `field` has `value`, or begins with it: at most `limit`, in batches of about
    `max_bytes` together."""

    partitions: Annotated[list[LookupPartition], Meta(min_length=1, max_length=1)]
    field: Name
    value: Annotated[bytes, Meta(max_length=MAX_LOOKUP_VALUE)]
    prefix: bool = False
    newest_first: bool = False
    limit: Annotated[int, Meta(ge=1, le=MAX_LOOKUP_HITS)] = 100
    max_bytes: Annotated[int, Meta(ge=0, le=MAX_LOOKUP_BYTES)] = 1 << 20
    formats: Formats = (3,)


class LookupResult(PartitionResult):
    """`offsets` of the records found, in the order wanted; the payload, `size` bytes, has each batch that holds some of
    them, once, in the same order. `next` is where to go on, -1 = everything was looked at. Everything below
    `indexed_to` is indexed; `scanned` bytes were read to find these."""

    size: int = 0
    offsets: list[int] = field(default_factory=list)
    next: int = ALL_FOUND
    high_watermark: int = -1
    log_start_offset: int = -1
    indexed_to: int = -1
    scanned: int = 0


class LookupResponse(Message):
    """One result."""

    partitions: list[LookupResult]
