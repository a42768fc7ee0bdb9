"""Messages that describe, verify and rebuild the indexes of one broker's replicas."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, field

from flyq.model.index_fields import MAX_FIELD_TEXT, MAX_INDEX_FIELDS
from flyq.model.limits import GIB, MAX_PARTITIONS_PER_REQUEST, MIB
from flyq.model.messages.core import Id, Message, Number, PartitionRef, PartitionResult

MAX_GAPS = 100
"""The most gaps (`IndexGap`) listed per index."""
MAX_GAPS_PER_RESPONSE = 2_000
"""The most gaps listed per response. `IndexInfo.gap_count` also counts the gaps that are not listed."""
MAX_INDEXES = 5_000
"""The approximate limit on the number of indexes per response. Each `IndexInfo` takes about 400 bytes."""
OFFSETS_AND_TIMES = "offset,time"
"""The `kind` of the offset and time indexes that every log has. A secondary index's kind is the field's name."""

Kind = Annotated[str, Meta(max_length=MAX_FIELD_TEXT)]
Refs = Annotated[list[PartitionRef], Meta(max_length=MAX_PARTITIONS_PER_REQUEST)]

# -- describe_indexes (31) --------------------------------------------------------------------------------


class IndexGap(Message):
    """Offsets [from_offset, to_offset) that are not indexed as configured. They take `size` bytes of the log."""

    from_offset: int
    to_offset: int
    size: int
    reason: str


class IndexInfo(PartitionResult):
    """One index of a replica.

    `strategy` names the indexing method and its parameters. `entries` and `size` (in bytes) describe the index, while
    `log_size`, `records` and `segments` describe the log.

    The `stale_*` fields measure how much data is written but not yet indexed as configured, and how long the index has
    been stale. `rebuilding` counts the segments whose indexes are still to be built. `built_ms` is the wall clock time
    of the last rebuild, or -1 if there was none since the broker started.

    For a secondary index, `entries` counts values, `files` counts the index files, and `size` is their total size.
    `memory` is the size of the entries that are not in a file yet, and `failures` counts records that could not be
    read. All offsets below `indexed_to` are indexed. `built_ms` is when the last file was built, and `build_ms` is how
    long that took.
    """

    topic: str = ""
    kind: str = OFFSETS_AND_TIMES
    strategy: str = ""
    entries: int = 0
    size: int = 0
    log_size: int = 0
    records: int = 0
    segments: int = 0
    entries_per_mib: float = 0.0
    entries_per_1000_records: float = 0.0
    stale_bytes: int = 0
    stale_records: int = 0
    stale_ms: int = 0
    rebuilding: int = 0
    built_ms: int = -1
    gap_count: int = 0
    gaps: list[IndexGap] = field(default_factory=list)
    files: int = 0
    memory: int = 0
    failures: int = 0
    indexed_to: int = -1
    build_ms: int = 0


class DescribeIndexesRequest(Message):
    """Describes the indexes of these partitions."""

    partitions: Refs


class DescribeIndexesResponse(Message):
    """One entry per index of each requested partition, in order, or a single entry with the partition's error.

    Beyond `MAX_INDEXES` entries, the remaining partitions are omitted, and the client must request them again.
    """

    indexes: list[IndexInfo]


# -- verify_indexes (35) ----------------------------------------------------------------------------------


class VerifyIndexesRequest(Message):
    """Compares a partition's indexes with its log.

    The offset and time indexes are checked from the segment that holds `offset`, for up to `max_bytes` of log but at
    least one segment. If `kind` names an indexed field, that field's secondary index is checked instead, from `offset`
    for a few seconds.
    """

    topic_id: Id
    partition: Number
    offset: Id = 0
    max_bytes: Annotated[int, Meta(ge=MIB, le=GIB)] = 256 * MIB
    kind: Kind = OFFSETS_AND_TIMES


class VerifyIndexesResponse(Message):
    """The faults found, and the offset at which to continue, or -1 if the end was reached."""

    faults: list[IndexGap]
    next_offset: int = -1


# -- rebuild_indexes (36) ---------------------------------------------------------------------------------


class RebuildIndexesRequest(Message):
    """Rebuilds, in the background, these partitions' secondary indexes and the indexes of their sealed segments.

    If `kinds` is not empty, only the indexes of those kinds are rebuilt.
    """

    partitions: Refs
    kinds: Annotated[list[Kind], Meta(max_length=MAX_INDEX_FIELDS + 1)] = field(default_factory=list)


class RebuildResult(PartitionResult):
    """The numbers of segments and of secondary indexes that will be rebuilt."""

    segments: int = 0
    secondary: int = 0


class RebuildIndexesResponse(Message):
    """One result per partition, in order."""

    partitions: list[RebuildResult]
