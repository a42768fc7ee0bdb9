"""Decides what a run does with each topic, and whether a copy still matches Kafka. No I/O."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum

from msgspec.structs import replace

from flyq.kafka_import.batches import Translation
from flyq.kafka_import.report import Omission
from flyq.kafka_import.settings import PARTITIONER, effective, tombstone_retention_ms, translate_settings
from flyq.kafka_import.source.configs import Setting
from flyq.kafka_import.source.logs import SourceLog
from flyq.kafka_import.state import TopicState
from flyq.model.errors import (
    CorruptState,
    FlyqError,
    InvalidTransactionState,
    LogTruncated,
    OffsetConflict,
    TopicExists,
)
from flyq.model.ids import TopicPartition
from flyq.model.messages.backup import ExportedTopic
from flyq.model.messages.core import NewTopic
from flyq.model.settings.tiered_config import REMOTE_STORAGE, is_tiered
from flyq.model.settings.topic_config import IMPORT_MARKER_PREFIX, is_import_marker

_MARKER_LENGTH = 16
_START_AGAIN = "delete the topic in FlyQ, and import it again"


class Action(StrEnum):
    CREATE = "create"
    CONTINUE = "continue"
    RECOPY = "recopy"
    NONE = "none"
    """An earlier run has opened the topic."""


@dataclass(eq=False)
class TopicCopy:
    """A topic and its copy. `new` is what the copy should be, and `existing` what it was before this run."""

    new: NewTopic
    marker: str
    action: Action
    state: TopicState
    existing: ExportedTopic | None
    kafka_settings: Mapping[str, Setting]
    omissions: list[Omission] = field(default_factory=list)
    failed: bool = False

    def __post_init__(self) -> None:
        self.name = self.new.name
        self.topic_id = self.existing.topic_id if self.existing else 0
        self.is_open = self.action is Action.NONE
        self.partitions = [PartitionCopy(self, TopicPartition(self.name, n)) for n in range(self.new.partitions)]

    def begin(self, now_ms: int) -> None:
        """Reset the state for an empty copy."""
        retention, old = tombstone_retention_ms(self.kafka_settings), self.state
        self.state = TopicState(self.name, now_ms, retention, effective(self.new.configs), old.overrides)
        self.state.partitioner, self.state.seen = old.partitioner, old.seen
        self.partitions = [PartitionCopy(self, copy.tp, kafka=copy.kafka) for copy in self.partitions]

    def caught_up(self, as_of_ms: int, now_ms: int) -> bool:
        """Record that the copy has reached Kafka's ends of `as_of_ms`. Return False if it may have missed a tombstone.

        Kafka cannot have compacted a later tombstone by `as_of_ms`, so it keeps that one for a whole period from then.
        """
        if self.state.may_miss_tombstones(now_ms):
            return False
        self.state.current_at_ms, self.state.tombstone_ms = as_of_ms, tombstone_retention_ms(self.kafka_settings)
        return True


@dataclass(eq=False)
class PartitionCopy:
    """`start` and `end` are the bounds of FlyQ's log. `kafka` is None until the partition has been described.

    A `resumed` copy may have records from an earlier run.
    """

    topic: TopicCopy
    tp: TopicPartition
    start: int = 0
    end: int = 0
    kafka: SourceLog | None = None
    resumed: bool = True

    @property
    def last_epoch(self) -> int:
        return -1 if self.topic.is_open else self.topic.state.last_epoch(self.tp.partition, self.end)

    @property
    def position(self) -> int:
        """The next offset to fetch."""
        return max(self.end, self.kafka.start if self.kafka else 0)

    @property
    def behind(self) -> int:
        """The number of Kafka's offsets that the copy lacks."""
        if self.kafka is None:
            return 0
        return max(0, self.kafka.end - (self._final_end() if self.topic.is_open else self.position))

    def observe(self, log: SourceLog) -> FlyqError | None:
        """Take a description of Kafka's log, made for `last_epoch`. Return an error if the copy no longer matches."""
        self.kafka = log
        if self.topic.is_open:
            if not self.behind:
                return None
            return OffsetConflict(
                f"offsets {self._final_end()} to {log.end - 1} were written to Kafka after the import finished, and "
                "are not in FlyQ; move their producer to FlyQ, and send those records again"
            )
        # Kafka forgets the epochs below its log start, but then the whole copy is about to be deleted.
        diverged = self.last_epoch >= 0 and log.start < self.end and log.epoch_end < self.end
        if diverged or log.end < self.end:
            return LogTruncated(
                f"Kafka has truncated its log below offset {self.end}, where the copy ends, or compacted away "
                f"the last leader epoch; {_START_AGAIN}"
            )
        return None

    def record_origin(self, translation: Translation) -> bool:
        """Record where the next append comes from. Return whether the state must be saved before it.

        Replicas are compacted independently. One can still have a value whose tombstone another dropped before the
        import began, so the compacted records that existed then must all come from one leader.

        A gap in later records can hide a tombstone whatever the settings are now, because they may have been changed
        and restored. An older gap can too, if the cleaner made it between two runs, but nothing shows its age.
        """
        assert self.kafka is not None
        state, number, epoch = self.topic.state, self.tp.partition, self.kafka.leader.epoch

        def origin() -> tuple[object, ...]:
            return state.first_reads.get(number), state.mixed_replicas, state.compacted_since, state.resumed_in_gaps

        before, is_empty = origin(), self.end <= self.kafka.start
        if is_empty or number not in state.first_reads:
            state.first_reads[number], self.resumed = (epoch, self.kafka.stable), not is_empty
        first_epoch, first_end = state.first_reads[number]
        if (gaps := translation.compacted) and not is_empty:
            state.mixed_replicas |= gaps.start < first_end and epoch != first_epoch
            state.resumed_in_gaps |= gaps.start < first_end and self.resumed
            state.compacted_since |= gaps.stop > first_end
        return state.add_epochs(number, self.end, translation.epochs) or origin() != before

    def blocker(self) -> FlyqError | None:
        """Return the reason why the copy is not final."""
        if error := self.open_transaction():
            return error
        if self.kafka and self.kafka.end != self.end:
            return OffsetConflict(f"Kafka has new records from offset {self.end} on; stop its producers")
        return None

    def open_transaction(self) -> FlyqError | None:
        if self.kafka and self.kafka.stable < self.kafka.end:
            return InvalidTransactionState(
                f"Kafka has an open transaction or new records at offset {self.kafka.stable}; stop its producers, and "
                "wait until their transactions have ended"
            )
        return None

    def _final_end(self) -> int:
        ends, number = self.topic.state.final_ends, self.tp.partition
        if ends is None:
            return self.end
        return ends[number] if number < len(ends) else 0


def import_marker(cluster_id: str, name: str, topic_id: bytes) -> str:
    """Identify a Kafka topic. A topic that is deleted and created again gets another marker."""
    digest = hashlib.sha256(f"{cluster_id} {name} {topic_id.hex()}".encode()).hexdigest()
    return (IMPORT_MARKER_PREFIX + digest)[:_MARKER_LENGTH]


def plan_topic(
    requested: NewTopic,
    marker: str,
    settings: Mapping[str, Setting],
    existing: ExportedTopic | None,
    state: TopicState | None,
    now_ms: int,
    *,
    has_store: bool = False,
) -> TopicCopy:
    """Plan a topic, or raise `FlyqError`. `requested` has Kafka's partition count and the user's overrides."""
    if existing is not None:
        _check_existing(existing, marker, requested.partitions, has_state=state is not None)
    state = state or TopicState(requested.name, now_ms)
    if existing is not None and not existing.incomplete:
        return TopicCopy(replace(requested, configs=existing.configs), marker, Action.NONE, state, existing, settings)
    # Overrides persist, so that omitting `-c retention.ms=-1` from the last run does not delete records.
    overrides = state.overrides | requested.configs
    detected = {PARTITIONER: state.partitioner} if state.partitioner else {}
    wanted = detected | translate_settings(requested.name, settings, overrides, has_store=has_store)[0]
    for key, value in effective(existing.configs if existing else {}).items():
        if value not in (state.settings.get(key), wanted.get(key)) and key not in requested.configs:
            overrides[key] = value
    if existing is not None and is_tiered(existing.configs) and not is_tiered(wanted):
        overrides.setdefault(REMOTE_STORAGE, "true")  # the copy may have evicted records that Kafka has kept
    wanted, omissions = translate_settings(requested.name, settings, overrides, has_store=has_store)
    periods = [ms for ms in (state.tombstone_ms, tombstone_retention_ms(settings)) if ms is not None]
    state = replace(state, overrides=overrides, tombstone_ms=min(periods, default=None), final_ends=None)
    new, action = replace(requested, configs=detected | wanted), Action.CREATE
    if existing is not None:
        new.replication_factor = new.replication_factor or existing.replication_factor
        action = Action.RECOPY if state.may_miss_tombstones(now_ms) else Action.CONTINUE
    return TopicCopy(new, marker, action, state, existing, settings, omissions)


def _check_existing(existing: ExportedTopic, marker: str, partitions: int, *, has_state: bool) -> None:
    if existing.restored_from != marker:
        origin = "is not a copy of this Kafka topic"
        if is_import_marker(existing.restored_from):
            origin = "was imported from another cluster, or before the topic was recreated in Kafka"
        raise TopicExists(f"FlyQ has a topic of this name that {origin}; delete it in FlyQ, or pass --exclude-topic")
    if existing.incomplete and not has_state:
        raise CorruptState(
            "the state file lacks this topic, so its copy cannot be checked; pass the earlier runs' file with --state, "
            f"or {_START_AGAIN}"
        )
    if existing.incomplete and existing.partitions > partitions:
        raise TopicExists(f"the copy has {existing.partitions} partitions, but Kafka has {partitions}; {_START_AGAIN}")
