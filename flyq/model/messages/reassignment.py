"""Messages that start, cancel and list partition reassignments."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from flyq.model.limits import MAX_BROKERS, MAX_PARTITIONS_PER_REQUEST
from flyq.model.messages.cluster import Position
from flyq.model.messages.core import Message, Millis, Names, Number, PartitionRef

Brokers = Annotated[list[Number], Meta(max_length=MAX_BROKERS)]


class ReplicaTarget(PartitionRef):
    """`replicas` is the target, or None to cancel a reassignment.

    `expected`, if set, must be the partition's replicas from before any running reassignment.
    """

    replicas: Brokers | None = None
    expected: Brokers | None = None


class AlterReassignmentsRequest(Message):
    """Applies all targets or none. `throttle` is in bytes per second: 0 is unlimited, None keeps the current one."""

    partitions: Annotated[list[ReplicaTarget], Meta(max_length=MAX_PARTITIONS_PER_REQUEST)]
    throttle: Annotated[int, Meta(ge=0, le=2**62)] | None = None
    timeout_ms: Millis = 30_000
    validate_only: bool = False


class AlterReassignmentsResponse(Message):
    """For each partition, in order, whether the request changed it."""

    changed: list[bool]


class ListReassignmentsRequest(Message):
    """Lists reassignments in pages. `after` is the previous response's `next_page`.

    With `all_partitions`, partitions that are not being reassigned are listed too.
    """

    topics: Names | None = None
    after: Position | None = None
    all_partitions: bool = False
    timeout_ms: Millis = 30_000


class Assignment(Message):
    """A partition's replicas. `target` equals `original` unless it is being reassigned."""

    topic: str
    topic_id: int
    partition: int
    original: list[int]
    target: list[int]
    isr: list[int]
    throttle: int = 0
    started_ms: int = 0


class ListReassignmentsResponse(Message):
    """Reflects every change that was committed before the request. An empty page need not be the last."""

    partitions: list[Assignment]
    next_page: Position | None = None
