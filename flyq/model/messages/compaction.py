"""Messages that describe and trigger compaction of one broker's replicas (S8)."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, field

from flyq.model.limits import MAX_PARTITIONS_PER_REQUEST
from flyq.model.messages.cluster import Position
from flyq.model.messages.core import Message, Names, PartitionRef, PartitionResult

Refs = Annotated[list[PartitionRef], Meta(max_length=MAX_PARTITIONS_PER_REQUEST)]

# -- describe_compaction (32) -----------------------------------------------------------------------------


class DescribeCompactionRequest(Message):
    """Partitions of these topics (None = all) that have a copy on this broker, in pages: `after` as `next_page`. With
    `partitions`, these and no others. `compacted_only`: those whose topic is a compacted one."""

    topics: Names | None = None
    after: Position | None = None
    compacted_only: bool = False
    partitions: Refs | None = None


class HeldBack(Message):
    """Bytes that no pass may touch now. `reason`: `active-segment`, `above-high-watermark`, `min-compaction-lag`,
    `not-compacted`."""

    reason: str
    size: int
    segments: int


class CompactionPass(Message):
    """A pass; times in ms (wall clock, duration), sizes in bytes. Before and after are those of the segments that were
    replaced. Of one that is under way `ended_ms` is 0."""

    ended_ms: int
    took_ms: int
    read_bytes: int = 0
    written_bytes: int = 0
    size_before: int = 0
    size_after: int = 0
    records_before: int = 0
    records_after: int = 0
    segments_before: int = 0
    segments_after: int = 0
    keys: int = 0


class CompactionInfo(PartitionResult):
    """Compaction of one copy. `state`: `running`, `queued`, `failed` (`failure` says why, it is tried again later),
    `due`, `too-little-dirty`, `clean`, `not-compacted`, or what holds everything dirty back; `reason` says it in a
    sentence. Sizes in bytes by whole segments: `cleanable_bytes` of the dirty ones may be compacted now. `attempts`
    counts all, whatever came of them; numbers since the broker started."""

    topic: str = ""
    state: str = ""
    reason: str = ""
    policy: str = ""
    strategy: str = ""
    size: int = 0
    clean_bytes: int = 0
    dirty_bytes: int = 0
    cleanable_bytes: int = 0
    pass_bytes: int = 0
    pass_segments: int = 0
    dirty_ratio: float = 0.0
    min_dirty_ratio: float = 0.0
    compacted_to: int = 0
    tombstones_due: bool = False
    held: list[HeldBack] = field(default_factory=list)
    running: CompactionPass | None = None
    last: CompactionPass | None = None
    attempts: int = 0
    passes: int = 0
    failures: int = 0
    failure: str = ""
    failed_ms: int = 0
    reclaimed_bytes: int = 0
    reclaimed_records: int = 0


class DescribeCompactionResponse(Message):
    """`bytes_per_second` bounds what all passes of this broker read and write, 0 = no bound."""

    partitions: list[CompactionInfo]
    next_page: Position | None = None
    bytes_per_second: int = 0


# -- run_compaction (33) ----------------------------------------------------------------------------------


class RunCompactionRequest(Message):
    """Compact this broker's copies now, all that may be, whatever their strategy says. Answered at once."""

    partitions: Refs
    validate_only: bool = False


class CompactionAccepted(PartitionResult):
    """`attempt`: it is done when `attempts` in `describe_compaction` is that much; 0 = nothing was begun, and `reason`
    says why. A pass would read `pass_bytes` in `pass_segments` segments, of which `cleanable_bytes` are dirty."""

    attempt: int = 0
    state: str = ""
    reason: str = ""
    cleanable_bytes: int = 0
    pass_bytes: int = 0
    pass_segments: int = 0


class RunCompactionResponse(Message):
    """One result per partition, in order."""

    partitions: list[CompactionAccepted]
