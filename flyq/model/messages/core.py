"""Base types, and the messages about topics and records. Each operation has a request and a response struct.

The native protocol encodes them as CBOR maps, so field names must not change. Defaults may be omitted, and unknown
fields are ignored so that a newer peer can add fields within a version.

Timestamps are milliseconds since 1970, durations milliseconds and sizes bytes. `error` is a code of
`flyq.model.errors`, or 0. Partitions are identified by topic id and number: a recreated topic has a new id.
"""

from __future__ import annotations

from typing import Annotated, Any

from msgspec import Meta, Struct, field

from flyq.model.errors import FlyqError
from flyq.model.limits import MAX_PARTITIONS_PER_REQUEST, MAX_TOPICS_PER_REQUEST

Id = Annotated[int, Meta(ge=0, le=2**63 - 1)]
Number = Annotated[int, Meta(ge=0, lt=2**31)]
Epoch = Annotated[int, Meta(ge=-1, lt=2**31)]
Size = Annotated[int, Meta(ge=0, lt=2**31)]
Millis = Annotated[int, Meta(ge=0, lt=2**31)]
Name = Annotated[str, Meta(max_length=255)]
Text = Annotated[str, Meta(max_length=4096)]
Names = Annotated[list[Name], Meta(max_length=MAX_TOPICS_PER_REQUEST)]
Formats = Annotated[tuple[Number, ...], Meta(min_length=1, max_length=16)]
"""The batch formats (magic numbers) that a client reads. The leader converts batches of another format."""
Typed = str
"""New names and settings as somebody typed them: who reads them refuses each by itself and says why. Here the frame
bounds them."""
Configs = Annotated[dict[Typed, Typed], Meta(max_length=100)]

NO_EPOCH = -1
"""The client does not know the leader epoch."""


class Message(Struct, omit_defaults=True, gc=False):
    """Base of every message."""


class Result(Message):
    """Base of every per-item result."""

    error: int = 0
    message: str = ""
    details: dict[str, Any] | None = None


def error_fields(error: FlyqError) -> dict[str, Any]:
    """`error`, `message`, `details` for a `Result`."""
    return {"error": error.code, "message": error.message[:4000], "details": error.details or None}


class PartitionRef(Message):
    """A partition."""

    topic_id: Id
    partition: Number


class PartitionResult(Result):
    """Base of results that concern a partition."""

    topic_id: int = 0
    partition: int = 0


class ErrorResponse(Message):
    """Metadata of an error frame."""

    code: int
    message: str = ""
    details: dict[str, Any] | None = None


# -- api_versions (0): first on every connection ----------------------------------------------------------


class ApiVersionsRequest(Message):
    """Who is calling; shown in logs and metrics. `forward`: requests for partitions that other brokers lead are passed
    on (once); a client that goes to leaders itself says False, and is answered NOT_LEADER with the leader's address."""

    client_id: Name = ""
    client_version: Name = ""
    forward: bool = True


class ApiRange(Message):
    """Versions of one API that the broker speaks, both ends included."""

    key: int
    min_version: int
    max_version: int
    name: str = ""


class ApiVersionsResponse(Message):
    """What the broker speaks, who it is, and the sizes that it takes."""

    apis: list[ApiRange]
    broker_version: str
    cluster_id: str
    broker_id: int
    max_metadata: int
    max_payload: int


# -- metadata (1) -----------------------------------------------------------------------------------------


class MetadataRequest(Message):
    """Topics by name; None = all, in pages: `after` is the `next_page` of the answer before."""

    topics: Names | None = None
    after: Name = ""


class BrokerInfo(Message):
    """A broker and its address as this client should use it."""

    broker_id: int
    host: str
    port: int
    rack: str = ""


class PartitionInfo(Message):
    """Leadership of a partition; leader None = nobody leads it now, and `why` says for what reason."""

    partition: int
    leader: int | None
    leader_epoch: int
    replicas: list[int]
    isr: list[int]
    why: str = ""
    adding: list[int] = field(default_factory=list)
    """Those of `replicas` that a reassignment is adding."""
    data_loss_possible: bool = False
    """Whether acknowledged records may be lost, and no operator has acknowledged that yet."""


class TopicInfo(Result):
    """A topic, or why there is none of this name. `partitioner` and `max_message_bytes` are what a producer needs."""

    name: str = ""
    topic_id: int = 0
    partitions: list[PartitionInfo] = field(default_factory=list)
    partitioner: str = ""
    max_message_bytes: int = 0


class MetadataResponse(Message):
    """`index` is the Raft index of the state shown: a client never goes back to a lower one."""

    cluster_id: str
    index: int
    controller: int | None
    brokers: list[BrokerInfo]
    topics: list[TopicInfo]
    next_page: str = ""


# -- topics: create (2), delete (3), alter (4), describe (5) ----------------------------------------------


class NewTopic(Message):
    """`replication_factor` 0 = the cluster's default."""

    name: Typed
    partitions: Annotated[int, Meta(ge=-(2**31), lt=2**31)] = 1
    replication_factor: Number = 0
    configs: Configs = field(default_factory=dict)


class CreateTopicsRequest(Message):
    """Answered when every new partition can be written, or the time is over."""

    topics: Annotated[list[NewTopic], Meta(max_length=MAX_TOPICS_PER_REQUEST)]
    timeout_ms: Millis = 30_000
    validate_only: bool = False


class TopicResult(Result):
    """What became of one topic."""

    name: str = ""
    topic_id: int = 0
    partitions: int = 0


class TopicsResponse(Message):
    """Of create, delete and alter: one result per topic asked, in that order."""

    topics: list[TopicResult]


class DeleteTopicsRequest(Message):
    """Answered when no broker serves the topics any more. A topic in `ids` is deleted only if it has that id."""

    topics: Names
    timeout_ms: Millis = 30_000
    ids: Annotated[dict[Name, Id], Meta(max_length=MAX_TOPICS_PER_REQUEST)] = field(default_factory=dict)


class TopicAlteration(Message):
    """Values to set, keys to put back to their default, a larger number of partitions (0 = as it is)."""

    name: Typed
    set_configs: Configs = field(default_factory=dict)
    remove_configs: Annotated[list[Name], Meta(max_length=100)] = field(default_factory=list)
    partitions: Number = 0


class AlterTopicsRequest(Message):
    """Each topic is changed whole or not at all."""

    topics: Annotated[list[TopicAlteration], Meta(max_length=MAX_TOPICS_PER_REQUEST)]
    timeout_ms: Millis = 30_000
    validate_only: bool = False


class DescribeTopicsRequest(Message):
    """As MetadataRequest."""

    topics: Names | None = None
    after: Name = ""


class ConfigValue(Message):
    """Effective value and where it comes from: `topic`, `cluster`, `broker` (its configuration file) or `default`."""

    value: str
    origin: str


class TopicDescription(Result):
    """All that is known of a topic."""

    name: str = ""
    topic_id: int = 0
    internal: bool = False
    configs: dict[str, ConfigValue] = field(default_factory=dict)
    partitions: list[PartitionInfo] = field(default_factory=list)


class DescribeTopicsResponse(Message):
    """In pages, as MetadataResponse."""

    topics: list[TopicDescription]
    next_page: str = ""


# -- produce (6) ------------------------------------------------------------------------------------------


class ProducePartition(PartitionRef):
    """`size` bytes of the payload, in the order of the list, are this partition's batches. `resume`: a producer
    that the partition does not know may start at any sequence (P6)."""

    size: Size = 0
    leader_epoch: Epoch = NO_EPOCH
    resume: bool = False


class ProduceRequest(Message):
    """acks: 0 = no answer at all, 1 = written by the leader, -1 = all in-sync replicas (L6). `format` is the magic
    number of every batch."""

    partitions: Annotated[list[ProducePartition], Meta(max_length=MAX_PARTITIONS_PER_REQUEST)]
    acks: Annotated[int, Meta(ge=-1, le=1)] = -1
    timeout_ms: Millis = 30_000
    format: Annotated[int, Meta(ge=2, le=3)] = 3


class ProduceResult(PartitionResult):
    """Offset of the first record, and of the record behind the last. `offsets`: of each batch's first record, when the
    batches do not follow one another because some were in the log before (P3). `append_times`: of each batch, with
    `message.timestamp.type=LogAppendTime`; -1 if unknown."""

    base_offset: int = -1
    next_offset: int = -1
    offsets: list[int] = field(default_factory=list)
    append_times: list[int] = field(default_factory=list)


class ProduceResponse(Message):
    """One result per partition of the request, in its order."""

    partitions: list[ProduceResult]


# -- fetch (7) --------------------------------------------------------------------------------------------


ONE_BATCH = 1
"""As a partition's `max_bytes`: one batch, limited only by the request's `max_bytes`."""


class FetchPartition(PartitionRef):
    """From `offset` on, up to `max_bytes`. `last_epoch` is the epoch of the last record read (C3). Without
    one, `position_epoch` is a leader epoch in which `offset` was valid."""

    offset: Id = 0
    max_bytes: Size = 1 << 20
    leader_epoch: Epoch = NO_EPOCH
    last_epoch: Epoch = NO_EPOCH
    position_epoch: Epoch = NO_EPOCH


class KafkaFetchPartition(FetchPartition):
    """From the Kafka listener, which serves `__consumer_offsets` with Kafka's keys and values. Never on the wire."""


class FetchRequest(Message):
    """Answered when `min_bytes` are there, or after `max_wait_ms`, or at once when a partition has an error. Batches
    are whole: only the first in the response may exceed a `max_bytes`. `backwards`: at once what comes right before
    each `offset`, as far back as there is room, oldest first."""

    partitions: Annotated[list[FetchPartition], Meta(max_length=MAX_PARTITIONS_PER_REQUEST)]
    max_wait_ms: Millis = 500
    min_bytes: Size = 1
    max_bytes: Size = 16 << 20
    backwards: bool = False
    formats: Formats = (3,)


class FetchResult(PartitionResult):
    """`size` bytes of the payload, in the order of the list. The first batch may start before the asked offset.
    `lease` False = the leader cannot show that it still leads (L9): ask others for newer metadata."""

    size: int = 0
    high_watermark: int = -1
    log_start_offset: int = -1
    lease: bool = True


class FetchResponse(Message):
    """One result per partition of the request, in its order."""

    partitions: list[FetchResult]


# -- list_offsets (8) -------------------------------------------------------------------------------------

AT_EARLIEST = -2
AT_LATEST = -1
AT_LOG_END = -3
AT_MAX_TIMESTAMP = -4
AT_EPOCH_END = -5
"""`at` below zero; from zero on it is a timestamp: the first record that is not older."""


class OffsetQuery(PartitionRef):
    """AT_LATEST is the high watermark (what a consumer may read up to), AT_LOG_END the leader's log end,
    AT_MAX_TIMESTAMP the first record with the largest timestamp, and AT_EPOCH_END the end of `record_epoch`."""

    at: Annotated[int, Meta(ge=-5, le=2**63 - 1)] = AT_LATEST
    leader_epoch: Epoch = NO_EPOCH
    record_epoch: Epoch = NO_EPOCH


class ListOffsetsRequest(Message):
    """Several partitions at once."""

    partitions: Annotated[list[OffsetQuery], Meta(max_length=MAX_PARTITIONS_PER_REQUEST)]


class OffsetResult(PartitionResult):
    """offset -1 = no record is that new; `timestamp` is that record's, -1 where none was asked. `record_epoch` is the
    leader epoch that wrote the offset, or for AT_EPOCH_END the one that ends there."""

    offset: int = -1
    timestamp: int = -1
    leader_epoch: int = NO_EPOCH
    record_epoch: int = NO_EPOCH


class ListOffsetsResponse(Message):
    """One result per query, in its order."""

    partitions: list[OffsetResult]


# -- describe_logs (9) ------------------------------------------------------------------------------------


class DescribeLogsRequest(Message):
    """Partitions of these topics (None = all) on this broker, in pages of partitions: `after` as `next_page`. With
    `partitions`, these and no others. `details`: what only the disk knows of segments, too."""

    topics: Names | None = None
    after: Annotated[list[Any], Meta(max_length=2)] | None = None
    segments: bool = False
    partitions: Annotated[list[PartitionRef], Meta(max_length=MAX_PARTITIONS_PER_REQUEST)] | None = None
    details: bool = False


class SegmentInfo(Message):
    """One segment file. Timestamps are the largest of its records, -1 when empty. `stale`: indexed by another strategy
    than the topic has now. What stands behind that is told with `details`; -1 = not known."""

    base_offset: int
    next_offset: int
    size: int
    max_timestamp: int
    index_entries: int
    index_bytes: int
    index_strategy: str
    sealed: bool
    stale: bool = False
    records: int = -1
    first_timestamp: int = -1
    created_ms: int = -1
    modified_ms: int = -1
    is_open: bool = False
    is_mapped: bool = False


class LogInfo(PartitionResult):
    """State of a partition's log. Density is index entries per MiB and per 1,000 records; staleness is what is
    written but not yet indexed. Compaction has seen everything below `compacted_to`."""

    topic: str = ""
    leader_epoch: int = NO_EPOCH
    log_start_offset: int = -1
    high_watermark: int = -1
    log_end_offset: int = -1
    flushed_offset: int = -1
    size: int = 0
    segment_count: int = 0
    index_strategy: str = ""
    index_entries: int = 0
    index_bytes: int = 0
    index_entries_per_mib: float = 0.0
    index_entries_per_1000_records: float = 0.0
    index_stale_bytes: int = 0
    index_stale_segments: int = 0
    health: str = "ok"
    compacted_to: int = 0
    segments: list[SegmentInfo] = field(default_factory=list)


class DescribeLogsResponse(Message):
    """In pages. `health`: why this broker needs attention; empty = healthy."""

    partitions: list[LogInfo]
    next_page: list[Any] | None = None
    health: list[str] = field(default_factory=list)
