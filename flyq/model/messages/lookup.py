"""Messages that find records by a secondary index (the topic's `index.secondary`)."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, field

from flyq.model.limits import MAX_LOOKUP_BYTES, MAX_LOOKUP_HITS, MAX_LOOKUP_VALUE
from flyq.model.messages.core import NO_EPOCH, Epoch, Formats, Message, Name, PartitionRef, PartitionResult

DEFAULT_START = -1
"""A value of `start`: begin at the log start offset or, with `newest_first`, at the high watermark."""
SEARCH_COMPLETE = -1
"""A value of `next`: the search is complete."""


class LookupPartition(PartitionRef):
    """The partition to search.

    `start` is the first offset to search. With `newest_first`, the search goes backwards from just below `start`. To
    continue a search, set `start` to the previous result's `next`.
    """

    start: Annotated[int, Meta(ge=DEFAULT_START, le=2**63 - 1)] = DEFAULT_START
    leader_epoch: Epoch = NO_EPOCH


class LookupRequest(Message):
    """Finds the records of one partition whose `field` equals `value` or, with `prefix`, starts with it.

    The response has at most `limit` records, in batches of about `max_bytes` in total. Without `read_uncommitted`,
    aborted records never match, and the search and the result's `high_watermark` end at the last stable offset.
    """

    partitions: Annotated[list[LookupPartition], Meta(min_length=1, max_length=1)]
    field: Name
    value: Annotated[bytes, Meta(max_length=MAX_LOOKUP_VALUE)]
    prefix: bool = False
    newest_first: bool = False
    limit: Annotated[int, Meta(ge=1, le=MAX_LOOKUP_HITS)] = 100
    max_bytes: Annotated[int, Meta(ge=0, le=MAX_LOOKUP_BYTES)] = 1 << 20
    formats: Formats = (3,)  # the batch formats (magic numbers) that the client can read
    read_uncommitted: bool = False


class LookupResult(PartitionResult):
    """The matching records.

    Attributes:
        size: The payload's size in bytes. The payload holds each batch that has a match once, in the order of
            `offsets`.
        offsets: The offsets of the matches, in the requested order.
        next: The `start` with which to continue, or `SEARCH_COMPLETE`.
        indexed_to: The secondary index covers all offsets below this offset.
        scanned: Bytes that were read to find the matches.
    """

    size: int = 0
    offsets: list[int] = field(default_factory=list)
    next: int = SEARCH_COMPLETE
    high_watermark: int = -1
    log_start_offset: int = -1
    indexed_to: int = -1
    scanned: int = 0


class LookupResponse(Message):
    """The result for the request's single partition."""

    partitions: list[LookupResult]
