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
    """Describes the compaction of this broker's replicas, in pages.

    Attributes:
        topics: None means all topics.
        after: The previous response's `next_page`.
        compacted_only: Include only partitions of compacted topics.
        partitions: If set, only these partitions are described.
    """

    topics: Names | None = None
    after: Position | None = None
    compacted_only: bool = False
    partitions: Refs | None = None


class HeldBack(Message):
    """Segments that cannot be compacted now, with their size in bytes.

    `reason` is `active-segment`, `above-high-watermark`, `open-transaction`, `min-compaction-lag` or `not-compacted`
    (the topic's cleanup.policy does not include compaction).
    """

    reason: str
    size: int
    segments: int


class CompactionPass(Message):
    """One compaction pass. `ended_ms` is a wall clock time, or 0 while the pass runs.

    The `*_before` and `*_after` fields cover only the segments that were replaced. Sizes are in bytes. `keys` is the
    number of distinct record keys that the pass found in the uncompacted part of the log.
    """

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
    """The compaction state of one replica. Sizes are bytes of whole segments. Counters reset when the broker starts.

    Attributes:
        state: `running`, `queued`, `failed` (the pass is retried later), `due`, `too-little-dirty`, `clean`,
            `not-compacted`, or the `HeldBack.reason` that blocks all dirty segments.
        reason: The state as a sentence.
        policy: The topic's cleanup.policy.
        strategy: The name of the compaction strategy, which decides when a pass is due.
        cleanable_bytes: The part of `dirty_bytes` that may be compacted now.
        pass_bytes: The size of the `pass_segments` segments that a pass would read now.
        compacted_to: The first offset that has not been compacted.
        tombstones_due: Whether any tombstones have expired and can be removed.
        tombstone_horizon: Tombstones below this offset may have been removed. None if the broker does not report it.
        held: The segments that cannot be compacted now, by reason.
        last: The most recent finished pass.
        attempts: The number of attempts to run a pass, whatever their outcome.
        failure: The error message of the pass that failed at the wall clock time `failed_ms`.
    """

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
    tombstone_horizon: int | None = None


class DescribeCompactionResponse(Message):
    """`bytes_per_second` limits the reads and writes of all this broker's passes together; 0 is unlimited."""

    partitions: list[CompactionInfo]
    next_page: Position | None = None
    bytes_per_second: int = 0


# -- run_compaction (33) ----------------------------------------------------------------------------------


class RunCompactionRequest(Message):
    """Compacts all cleanable segments of these replicas, even if no pass is due yet.

    The broker responds without waiting for the passes to finish.
    """

    partitions: Refs
    validate_only: bool = False


class CompactionAccepted(PartitionResult):
    """The response to a compaction request for one replica.

    The pass is finished when `CompactionInfo.attempts` reaches `attempt`. If `attempt` is 0, nothing was started, and
    `reason` says why. A pass would read `pass_bytes` in `pass_segments` segments, of which `cleanable_bytes` are dirty.
    """

    attempt: int = 0
    state: str = ""
    reason: str = ""
    cleanable_bytes: int = 0
    pass_bytes: int = 0
    pass_segments: int = 0


class RunCompactionResponse(Message):
    """One result per partition, in order."""

    partitions: list[CompactionAccepted]
