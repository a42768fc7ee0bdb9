"""The steps that the replication state machines request. A step is a blocking log operation.

`flyq.replica.steps.perform` runs a partition's steps in order. All except `Sync` and `ReadAhead` are exclusive: only
one is in flight, and appends wait until it completes.
"""

from __future__ import annotations

import msgspec

from flyq.model.settings.topic_config import TopicConfig
from flyq.records.header import BatchHeader
from flyq.replica.core.messages import NONE
from flyq.storage.compaction.cleaner import PreparedSwap
from flyq.storage.producers.snapshot import ProducerRows


class Step(msgspec.Struct, frozen=True, gc=False):
    """A log operation that may block on the disk, and therefore runs in a worker."""


class Sync(Step, frozen=True):
    """Flush the log. Result: the durable end offset.

    `generation` is the number of times that the log had been truncated or replaced when the flush was requested. If
    that number has changed since, the result must be ignored.
    """

    generation: int


class ReadAhead(Step, frozen=True):
    """Read batches to push to a follower, because they begin at the log start or are not in the page cache.

    Result: `(ReadResult, rows)`. If the first batch begins at or below a non-zero log start offset, `rows` is the
    producer state before that batch, in the format of a producer snapshot (F6). Otherwise it is None.

    `rewinds` counts the times that the leader has gone back to an earlier offset for this follower.
    """

    peer: int
    rewinds: int
    offset: int
    max_bytes: int


class MarkUnflushed(Step, frozen=True):
    """Add the partition to the `unflushed` marker file (B3).

    That file lists the partitions that may lose acknowledged records if the machine crashes. A partition whose
    flush.policy is `interval` or `os` must be listed before it appends.
    """


class FlushAll(Step, frozen=True):
    """Flush the whole log before leading after an unclean recovery (L1). Result: the log end offset."""


class Prepare(Step, frozen=True):
    """Open or roll the active segment, so that `size` bytes can be appended without blocking."""

    size: int


class Roll(Step, frozen=True):
    """Seal the active segment because of its age, and start a new one."""


class BeginEpoch(Step, frozen=True):
    """Durably record a leader epoch before its first append, at offset `start` (S1)."""

    epoch: int
    start: int


class ForgetEpochs(Step, frozen=True):
    """Drop the leader epochs that were begun in this log but have no records (F4)."""


class Truncate(Step, frozen=True):
    """Truncate from the start of the batch that holds `offset` (F5). `keep` first copies the tail to `set-aside/`."""

    offset: int
    keep: bool = False


class CompareBatch(Step, frozen=True):
    """Compare one of the leader's batches with the local batch at its offset (F9). Result: True if they differ."""

    header: BatchHeader


class Reset(Step, frozen=True):
    """Discard the log and restart it empty at `offset` (F6).

    Attributes:
        previous_epoch: The leader epoch of the record before `offset`.
        leader_epoch: The epoch of the leader that requests the reset.
        horizon: The offset below which the leader's compaction has removed tombstones.
        generation: The leader's compaction generation (S8).
        producers: The leader's producer state at `offset`.
    """

    offset: int
    previous_epoch: int
    leader_epoch: int
    horizon: int
    generation: int
    producers: ProducerRows = ()


class SetAside(Step, frozen=True):
    """Move a log that is damaged, or conflicts with the leader's, to `set-aside/` (F5, S5).

    Records from `report_from` on, if it is set, are reported to operators (F8). Result: a new, empty log.
    """

    report_from: int | None = None


class NarrowReport(Step, frozen=True):
    """Report the log that was last set aside only from `offset`, because its earlier records are back (F5)."""

    offset: int


class MoveStart(Step, frozen=True):
    """Durably advance the log start offset (L10). Result: the number of segments deleted below it.

    `leader_epoch` is the current leader epoch. With a follower's `fingerprint`, nothing changes unless the local log
    has the same one for `offset` (L16).
    """

    offset: int
    leader_epoch: int
    fingerprint: int = NONE


class Swap(Step, frozen=True):
    """Replace segments with their compacted version (S8). Reads in progress finish on the old segments.

    Result: True if they were replaced, or False if the disk is full or they have changed since compaction.
    """

    prepared: PreparedSwap


class ApplyConfig(Step, frozen=True):
    """Apply a topic configuration, flush, and update the `unflushed` marker file (B3). Result: the log end offset."""

    config: TopicConfig


class MarkDamaged(Step, frozen=True):
    """Durably record that this replica is damaged (S5)."""


class ReleaseReserve(Step, frozen=True):
    """Release the broker's disk reserve, because a transaction marker found the disk full (S7, T4)."""
