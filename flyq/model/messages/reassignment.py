"""Messages that start, cancel and list partition reassignments, and that move coordinators."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from flyq.model.limits import MAX_BROKERS, MAX_PARTITIONS_PER_REQUEST
from flyq.model.messages.cluster import Position
from flyq.model.messages.core import Message, Millis, Names, Number, PartitionRef

Brokers = Annotated[list[Number], Meta(max_length=MAX_BROKERS)]


class ReplicaTarget(PartitionRef):
    """One partition's requested replicas. If `replicas` is None, the partition's reassignment is cancelled.

    If `expected` is set, the request fails unless the partition's replicas equal `expected` or already equal
    `replicas`. During a reassignment, the replicas from before that reassignment are compared.
    """

    replicas: Brokers | None = None
    expected: Brokers | None = None


class AlterReassignmentsRequest(Message):
    """Starts or cancels the reassignments of all listed partitions, or of none if one is rejected.

    `throttle` limits copying, in bytes per second. 0 sets no limit, and None keeps the current limit.
    """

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
    """A partition's replicas. `target` equals `original` unless the partition is being reassigned."""

    topic: str
    topic_id: int
    partition: int
    original: list[int]
    target: list[int]
    isr: list[int]
    throttle: int = 0
    started_ms: int = 0


class ListReassignmentsResponse(Message):
    """One page of partitions, which reflects every change that was committed before the request.

    More pages follow whenever `next_page` is set, even if this page is empty.
    """

    partitions: list[Assignment]
    next_page: Position | None = None


class SpreadCoordinatorsRequest(Message):
    """Evens out the coordinators."""

    timeout_ms: Millis = 30_000
    validate_only: bool = False


class SpreadCoordinatorsResponse(Message):
    """The number of `__consumer_offsets` partitions that got another coordinator."""

    moved: int
