"""Messages that describe, verify and rebuild the indexes of one broker's replicas."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, field

from flyq.model.index_fields import MAX_FIELD_TEXT, MAX_INDEX_FIELDS
from flyq.model.limits import GIB, MAX_PARTITIONS_PER_REQUEST, MIB
from flyq.model.messages.core import Id, Message, Number, PartitionRef, PartitionResult

MAX_GAPS = 100
MAX_GAPS_OF_ALL = 2_000
"""Gaps of an index, and of all in one answer, that are named; `gap_count` has them all."""
MAX_INDEXES = 5_000
"""Of one answer, about: some 400 bytes each."""
OFFSETS_AND_TIMES = "offset,time"
"""`kind` of the two indexes that every log has; that of a secondary index is its field."""

Kind = Annotated[str, Meta(max_length=MAX_FIELD_TEXT)]
Refs = Annotated[list[PartitionRef], Meta(max_length=MAX_PARTITIONS_PER_REQUEST)]

# -- describe_indexes (31) --------------------------------------------------------------------------------


class IndexGap(Message):
    """Offsets [from_offset, to_offset), `size` bytes of log, without the index that the configuration asks for."""

    from_offset: int
    to_offset: int
    size: int
    reason: str


class IndexInfo(PartitionResult):
    """One index of a replica. Density is entries per MiB and per 1,000 records; `stale_*` is what is written but not
    yet indexed as the configuration asks, `stale_ms` for how long that has been so. `rebuilding` = segments that are
    still to be built. `built_ms`: wall clock of the last rebuild, -1 = none since the broker started.

    Of a secondary index: `entries` are values, `size` is that of its `files`, `memory` what is not in files yet;
    `failures` records could not be read. Everything below `indexed_to` is indexed. `built_ms` is the last file's, which
    took `build_ms`."""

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
    """The indexes of these partitions."""

    partitions: Refs


class DescribeIndexesResponse(Message):
    """For each partition asked for, in order, each of its indexes, or one entry with the error. When there are more
    than `MAX_INDEXES` the last partitions are left out: ask for them again."""

    indexes: list[IndexInfo]


# -- verify_indexes (35) ----------------------------------------------------------------------------------


class VerifyIndexesRequest(Message):
    """Compare the indexes of a partition with its log, from the segment that holds `offset` on, as far as `max_bytes`
    of log go (one segment at least). Or its secondary index of a field, `kind`, from `offset` on, for some seconds."""

    topic_id: Id
    partition: Number
    offset: Id = 0
    max_bytes: Annotated[int, Meta(ge=MIB, le=GIB)] = 256 * MIB
    kind: Kind = OFFSETS_AND_TIMES


class VerifyIndexesResponse(Message):
    """What is wrong, and the offset to go on at; -1 = the end was reached."""

    faults: list[IndexGap]
    next_offset: int = -1


# -- rebuild_indexes (36) ---------------------------------------------------------------------------------


class RebuildIndexesRequest(Message):
    """Build the indexes of all sealed segments of these partitions anew, in the background; and the secondary indexes.
    `kinds`: only these."""

    partitions: Refs
    kinds: Annotated[list[Kind], Meta(max_length=MAX_INDEX_FIELDS + 1)] = field(default_factory=list)


class RebuildResult(PartitionResult):
    """So many segments are to be built, and so many secondary indexes."""

    segments: int = 0
    secondary: int = 0


class RebuildIndexesResponse(Message):
    """One result per partition, in order."""

    partitions: list[RebuildResult]
