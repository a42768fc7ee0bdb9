"""What the state machines of share groups need to know about settings, clients and logs."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import NamedTuple, Protocol, TypeAlias

from flyq.metadata.image.group_configs import numeric_config
from flyq.metadata.image.group_image import MemberState, OffsetsPartition
from flyq.metadata.image.share_configs import DELIVERY_LIMIT, LOCK_MS, MAX_LOCKS, RENEWALS
from flyq.model.errors import FlyqError
from flyq.model.limits import MAX_CANCELLED_JOBS, MAX_OFFSETS_PARTITION_BYTES, MAX_UNFINISHED_RECORDS

ShareKey: TypeAlias = tuple[bytes, int, int]
"""(group, topic id, partition)"""
MAX_UNFINISHED_WHEN_HALF_FULL = 100
MAX_UNFINISHED_WHEN_FULL = 10


class Holder(Protocol):
    """The owner of locks: the `Peer` of a native connection, or the `SessionLocks` of a Kafka client."""

    @property
    def closed(self) -> bool: ...


class Settings(NamedTuple):
    """A group's parsed configuration."""

    lock_ms: int
    attempts: int
    max_locks: int
    session_renewals: bool


def settings_of(configs: Mapping[str, str]) -> Settings:
    lock_ms, attempts, max_locks = (numeric_config(configs, key) for key in (LOCK_MS, DELIVERY_LIMIT, MAX_LOCKS))
    return Settings(lock_ms, attempts, max_locks, configs.get(RENEWALS) != "false")


def unfinished_limit(offsets: OffsetsPartition) -> int:
    """Return how many unfinished records a partition may have before its first deliveries stop (Q8)."""
    if offsets.size <= MAX_OFFSETS_PARTITION_BYTES // 2:
        return MAX_UNFINISHED_RECORDS
    return MAX_UNFINISHED_WHEN_HALF_FULL if offsets.size <= MAX_OFFSETS_PARTITION_BYTES else MAX_UNFINISHED_WHEN_FULL


def has_room_for_pages(offsets: OffsetsPartition) -> bool:
    """Return whether more records may leave Q8's count by being parked (Q16)."""
    return offsets.size < MAX_OFFSETS_PARTITION_BYTES // 4


def cancellation_limit(offsets: OffsetsPartition) -> int:
    """Return the number of remembered cancellations at which a partition's list stops growing (Q19)."""
    return MAX_CANCELLED_JOBS if has_room_for_pages(offsets) else MAX_UNFINISHED_WHEN_FULL


class Demand(NamedTuple):
    """What a fetch wants from one partition. An `attempts` of 0 means the group's limit.

    With `whole_batches`, first deliveries continue beyond `records` to the end of the last span (Q11).
    """

    holder: Holder
    records: int
    attempts: int
    takes_suspect: Callable[[], bool]
    fetch_id: int = 0
    member: MemberState | None = None
    whole_batches: bool = False


class JobRecord(NamedTuple):
    """A job's record, which was written in leader epoch `epoch`, and read from the log in `read_epoch`."""

    offset: int
    key_hash: bytes
    epoch: int
    read_epoch: int


class Span(NamedTuple):
    """Records of one batch at every offset from `first` up to `end`, if any. Their delay ends at `due_ms` (Q14)."""

    first: int
    end: int
    due_ms: int = 0


class LogView(Protocol):
    """The records from `start` up to `end` that one fetch may read."""

    start: int
    end: int
    error: FlyqError | None
    """Set if `find` lacked records because they cannot be read."""

    def find(self, offset: int) -> Span | None:
        """Return the next records, or None if `offset`, which is in range, has not been read.

        The offsets from `offset` up to the span's `first` have no record to deliver. The span ends after `offset`.
        """

    def take(self, first: int, end: int) -> int:
        """Add the start of the last span, up to `end`, to the response. Return the end of what fitted."""
