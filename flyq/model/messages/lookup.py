"""Messages that find records by a secondary index (the topic's `index.secondary`)."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, field

from flyq.model.limits import MAX_LOOKUP_BYTES, MAX_LOOKUP_HITS, MAX_LOOKUP_PARTITIONS, MAX_LOOKUP_VALUE
from flyq.model.messages.core import NO_EPOCH, Epoch, Formats, Message, Name, PartitionRef, PartitionResult

DEFAULT_START = -1
"""A value of `start`: begin at the log start offset or, with `newest_first`, at the high watermark."""
SEARCH_COMPLETE = -1
"""A value of `next`: the search is complete."""


def decodes_values(indexed_field: str) -> bool:
    """Return whether a lookup by this field decodes records with their schemas."""
    return indexed_field.strip().startswith("json:")


class LookupPartition(PartitionRef):
    """A partition to search.

    `start` is the first offset to search. With `newest_first`, the search goes backwards from just below `start`. To
    continue a search, set `start` to the previous result's `next`.
    """

    start: Annotated[int, Meta(ge=DEFAULT_START, le=2**63 - 1)] = DEFAULT_START
    leader_epoch: Epoch = NO_EPOCH


class LookupRequest(Message):
    """Finds the records whose `field` equals `value` or, with `prefix`, starts with it.

    Each partition's result has at most `limit` records, in batches of about `max_bytes` in total. Without
    `read_uncommitted`, aborted records never match, and the search and the result's `high_watermark` end at the last
    stable offset. A request with several partitions needs version 2 of the API.
    """

    partitions: Annotated[list[LookupPartition], Meta(min_length=1, max_length=MAX_LOOKUP_PARTITIONS)]
    field: Name
    value: Annotated[bytes, Meta(max_length=MAX_LOOKUP_VALUE)]
    prefix: bool = False
    newest_first: bool = False
    limit: Annotated[int, Meta(ge=1, le=MAX_LOOKUP_HITS)] = 100
    max_bytes: Annotated[int, Meta(ge=0, le=MAX_LOOKUP_BYTES)] = 1 << 20
    formats: Formats = (3,)  # the batch formats (magic numbers) that the client can read
    read_uncommitted: bool = False
    monitoring: bool = False  # as in a fetch


class Undecoded(Message):
    """The records that have a schema and may match, but could not be decoded. `offset` and `reason` are the first's."""

    records: int = 0
    offset: int = -1
    reason: str = ""


class LookupResult(PartitionResult):
    """The matching records.

    Attributes:
        size: The size in bytes of this partition's part of the payload. It holds each batch that has a match once, in
            the order of `offsets`.
        offsets: The offsets of the matches, in the requested order.
        next: The `start` with which to continue, or `SEARCH_COMPLETE`.
        indexed_to: The secondary index covers all offsets below this offset.
        scanned: Bytes that were read to find the matches.
        deferred: The request reached a limit before this partition, so ask for it again. No other field applies.
        undecoded: Set for a `json:` field.
    """

    size: int = 0
    offsets: list[int] = field(default_factory=list)
    next: int = SEARCH_COMPLETE
    high_watermark: int = -1
    log_start_offset: int = -1
    indexed_to: int = -1
    scanned: int = 0
    deferred: bool = False
    undecoded: Undecoded | None = None


class LookupResponse(Message):
    """One result per partition, in request order, which is also the order of the payload."""

    partitions: list[LookupResult]
