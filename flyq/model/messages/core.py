"""Base types, and the messages about topics and records. Each operation has a request and a response struct.

The native protocol encodes them as CBOR maps, so field names must not change. Defaults may be omitted, and unknown
fields are ignored so that a newer peer can add fields within a version.

Timestamps are milliseconds since 1970, durations milliseconds and sizes bytes. `error` is a code of
`flyq.model.errors`, or 0. Partitions are identified by topic id and number: a recreated topic has a new id.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Any

from msgspec import Meta, Struct, field

from flyq.model.errors import FlyqError
from flyq.model.limits import MAX_PARTITIONS_PER_REQUEST, MAX_TOPICS_PER_REQUEST, MAX_TRANSACTIONAL_ID

Id = Annotated[int, Meta(ge=0, le=2**63 - 1)]
Number = Annotated[int, Meta(ge=0, lt=2**31)]
Epoch = Annotated[int, Meta(ge=-1, lt=2**31)]
Size = Annotated[int, Meta(ge=0, lt=2**31)]
Millis = Annotated[int, Meta(ge=0, lt=2**31)]
Name = Annotated[str, Meta(max_length=255)]
Text = Annotated[str, Meta(max_length=4096)]
Names = Annotated[list[Name], Meta(max_length=MAX_TOPICS_PER_REQUEST)]
TransactionalId = Annotated[bytes, Meta(min_length=1, max_length=MAX_TRANSACTIONAL_ID)]
Formats = Annotated[tuple[Number, ...], Meta(min_length=1, max_length=16)]
"""The batch formats (magic numbers) that a client reads. The leader converts batches of another format."""
UserInput = str
"""A new name or setting as the user typed it. This type has no length limit, so that decoding does not fail the whole
request: the handler rejects each invalid name or setting individually and says why."""
Configs = Annotated[dict[UserInput, UserInput], Meta(max_length=100)]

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
    """Return the `error`, `message` and `details` fields of a `Result` that reports `error`."""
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
    """The response to a request that failed as a whole. `code` is a code of `flyq.model.errors`."""

    code: int
    message: str = ""
    details: dict[str, Any] | None = None


# -- api_versions (0): first on every connection ----------------------------------------------------------


class ApiVersionsRequest(Message):
    """Identifies the client for logs and metrics.

    With `forward`, the broker forwards requests to the leaders of their partitions, which never forward them again. A
    client that connects to the leaders itself sends False, and gets `NotLeader` with the leader's address instead.
    """

    client_id: Name = ""
    client_version: Name = ""
    forward: bool = True


class ApiRange(Message):
    """The inclusive range of versions of one API that the broker supports."""

    key: int
    min_version: int
    max_version: int
    name: str = ""


class ApiVersionsResponse(Message):
    """The broker's supported APIs and identity, and its size limits for the two parts of a frame.

    A frame's metadata is the encoded message, and its payload is the raw data that follows, such as record batches.
    `credential_expires_ms` is the wall clock time at which the connection's certificate, API token or previous password
    expires, or 0. `token_created_ms` is when its API token was created, or 0. `principal` is the connection's identity
    so far.
    """

    apis: list[ApiRange]
    broker_version: str
    cluster_id: str
    broker_id: int
    max_metadata: int
    max_payload: int
    credential_expires_ms: int = 0
    token_created_ms: int = 0
    principal: str = ""


# -- metadata (1) -----------------------------------------------------------------------------------------


class MetadataRequest(Message):
    """Requests topics by name, or all topics in pages if None. `after` is the previous response's `next_page`."""

    topics: Names | None = None
    after: Name = ""


class BrokerInfo(Message):
    """A broker and its address as this client should use it."""

    broker_id: int
    host: str
    port: int
    rack: str = ""


class PartitionInfo(Message):
    """A partition's leader and replicas. If `leader` is None, `why` gives the reason."""

    partition: int
    leader: int | None
    leader_epoch: int
    replicas: list[int]
    isr: list[int]
    why: str = ""
    adding: list[int] = field(default_factory=list)
    """The replicas that a reassignment is adding."""
    data_loss_possible: bool = False
    """Whether acknowledged records may have been lost. An operator clears the flag by accepting the loss."""


class TopicInfo(Result):
    """A topic, or the error for its name. The fields from `partitioner` on are for producers."""

    name: str = ""
    topic_id: int = 0
    partitions: list[PartitionInfo] = field(default_factory=list)
    partitioner: str = ""
    max_message_bytes: int = 0
    needs_key: bool = False
    may_write: bool = True
    timestamp_range: tuple[int, int] | None = None
    """The oldest and the newest timestamp that the topic accepts now, by the broker's clock, if it has a limit."""


class MetadataResponse(Message):
    """Brokers and topics at the Raft index `index`. A client ignores metadata that is older than what it has."""

    cluster_id: str
    index: int
    controller: int | None
    brokers: list[BrokerInfo]
    topics: list[TopicInfo]
    next_page: str = ""


# -- topics: create (2), delete (3), alter (4), describe (5) ----------------------------------------------


class NewTopic(Message):
    """A topic to create. A `replication_factor` of 0 means the cluster's default."""

    name: UserInput
    partitions: Annotated[int, Meta(ge=-(2**31), lt=2**31)] = 1
    replication_factor: Number = 0
    configs: Configs = field(default_factory=dict)


class CreateTopicsRequest(Message):
    """Creates topics. The broker responds when every new partition accepts writes, or at the timeout."""

    topics: Annotated[list[NewTopic], Meta(max_length=MAX_TOPICS_PER_REQUEST)]
    timeout_ms: Millis = 30_000
    validate_only: bool = False


class TopicResult(Result):
    """The result for one topic. `warnings` describes settings that were accepted, but do not work on this broker."""

    name: str = ""
    topic_id: int = 0
    partitions: int = 0
    warnings: list[str] = field(default_factory=list)


class TopicsResponse(Message):
    """The response to a create, delete or alter request: one result per topic, in request order."""

    topics: list[TopicResult]


class DeleteTopicsRequest(Message):
    """Deletes topics, and responds when no broker serves them. A topic in `ids` is deleted only if it has that id."""

    topics: Names
    timeout_ms: Millis = 30_000
    ids: Annotated[dict[Name, Id], Meta(max_length=MAX_TOPICS_PER_REQUEST)] = field(default_factory=dict)


class TopicAlteration(Message):
    """Values to set, keys to reset to their default, and a higher partition count (0 for no change)."""

    name: UserInput
    set_configs: Configs = field(default_factory=dict)
    remove_configs: Annotated[list[Name], Meta(max_length=100)] = field(default_factory=list)
    partitions: Number = 0


class AlterTopicsRequest(Message):
    """Changes topics. Each topic is changed completely or not at all."""

    topics: Annotated[list[TopicAlteration], Meta(max_length=MAX_TOPICS_PER_REQUEST)]
    timeout_ms: Millis = 30_000
    validate_only: bool = False


class DescribeTopicsRequest(Message):
    """Selects and pages topics like `MetadataRequest`."""

    topics: Names | None = None
    after: Name = ""


class ConfigValue(Message):
    """A setting's effective value and its origin: `topic`, `cluster`, `broker` (the config file) or `default`."""

    value: str
    origin: str


class TopicDescription(Result):
    """A topic with its effective configuration and its partitions. `may_read` is whether the caller may read it."""

    name: str = ""
    topic_id: int = 0
    internal: bool = False
    configs: dict[str, ConfigValue] = field(default_factory=dict)
    partitions: list[PartitionInfo] = field(default_factory=list)
    may_read: bool = True


class DescribeTopicsResponse(Message):
    """Paged like `MetadataResponse`."""

    topics: list[TopicDescription]
    next_page: str = ""


# -- produce (6) ------------------------------------------------------------------------------------------


class ProducePartition(PartitionRef):
    """One partition's batches, which are the next `size` bytes of the payload, in list order.

    With `resume`, a producer may start at any sequence number if the partition has no state for that producer (P6).
    """

    size: Size = 0
    leader_epoch: Epoch = NO_EPOCH
    resume: bool = False


class ProduceRequest(Message):
    """Appends batches. `format` is the magic number of all of them.

    `acks` is 0 for no response, 1 to wait for the leader's write, or -1 to wait for all in-sync replicas (L6).
    Transactional batches need their `transactional_id`. With `add_partitions`, the leader adds the partitions to the
    transaction, as in version 2 of Kafka's transaction protocol (T3).
    """

    partitions: Annotated[list[ProducePartition], Meta(max_length=MAX_PARTITIONS_PER_REQUEST)]
    acks: Annotated[int, Meta(ge=-1, le=1)] = -1
    timeout_ms: Millis = 30_000
    format: Annotated[int, Meta(ge=2, le=3)] = 3
    transactional_id: TransactionalId | None = None
    add_partitions: bool = False


class ProduceResult(PartitionResult):
    """The offsets that one partition assigned.

    Attributes:
        base_offset: The offset of the first record.
        next_offset: The offset after the last record.
        offsets: Each batch's base offset, if the batches are not contiguous because some were already in the log (P3).
        append_times: With `message.timestamp.type=LogAppendTime`, each batch's timestamp, or -1 if it is unknown.
    """

    base_offset: int = -1
    next_offset: int = -1
    offsets: list[int] = field(default_factory=list)
    append_times: list[int] = field(default_factory=list)


class ProduceResponse(Message):
    """One result per partition of the request, in its order."""

    partitions: list[ProduceResult]


# -- fetch (7) --------------------------------------------------------------------------------------------


READ_COMMITTED, READ_UNCOMMITTED = ISOLATION_LEVELS = ("read_committed", "read_uncommitted")
"""The names by which users choose whether to set `read_uncommitted` in requests."""

ONE_BATCH = 1
"""A special value of a partition's `max_bytes`: return one batch, limited only by the request's `max_bytes`."""


NO_SESSION = -1
NEW_SESSION = 0
"""The values of `FetchRequest.session_epoch` for a full fetch. A higher value makes the fetch incremental."""


def next_session_epoch(epoch: int) -> int:
    """Return the `session_epoch` of the request that follows one with `epoch`."""
    return epoch + 1 if epoch < 2**31 - 1 else 1


class FetchPartition(PartitionRef):
    """Reads up to `max_bytes` from `offset`.

    `last_epoch` is the leader epoch of the last record read, for truncation detection (C3). If there is no such record,
    `position_epoch` is a leader epoch in which `offset` was valid.
    """

    offset: Id = 0
    max_bytes: Size = 1 << 20
    leader_epoch: Epoch = NO_EPOCH
    last_epoch: Epoch = NO_EPOCH
    position_epoch: Epoch = NO_EPOCH


NO_TOPIC_ID = -1
"""Inside a broker, the id of a topic that a Kafka client has named and that does not exist."""


class KafkaFetchPartition(FetchPartition):
    """A partition of a `KafkaFetchRequest`. `topic` is the name or UUID that the client gave."""

    topic: str | bytes = ""


class FetchRequest(Message):
    """Reads batches. The broker responds once `min_bytes` are available, after `max_wait_ms`, or on a partition error.

    Batches are never split, and only the first in the response may exceed a `max_bytes`. With `backwards`, the broker
    responds at once with as many batches directly before each `offset` as fit, oldest first.

    Transaction markers are returned as batches without records. Unless `read_uncommitted` is set, aborted batches are
    returned in the same way, and reading ends at the last stable offset (T10).

    A `session_epoch` of -1 or 0 makes a full fetch, which closes the session `session_id`; 0 also asks for a new
    session. The session's requests then have epochs 1, 2 and so on. They list only the partitions to add or update,
    and in `forget` those to remove.

    With the client's `rack`, a leader may redirect the client to a follower there, which then serves it (C4, C5).

    A fetch for `monitoring`, such as one that measures a lag, does not count towards the topic's sent bytes.
    """

    partitions: Annotated[list[FetchPartition], Meta(max_length=MAX_PARTITIONS_PER_REQUEST)]
    max_wait_ms: Millis = 500
    min_bytes: Size = 1
    max_bytes: Size = 16 << 20
    backwards: bool = False
    formats: Formats = (3,)
    read_uncommitted: bool = False
    session_id: Number = 0
    session_epoch: Epoch = NO_SESSION
    forget: Annotated[list[PartitionRef], Meta(max_length=MAX_PARTITIONS_PER_REQUEST)] = field(default_factory=list)
    rack: Name = ""
    monitoring: bool = False

    @property
    def uses_session(self) -> bool:
        """Whether the request asks for a session or continues one."""
        return self.session_epoch != NO_SESSION and not self.backwards


class KafkaFetchRequest(FetchRequest):
    """A fetch from the Kafka listener, which gets `__consumer_offsets` in Kafka's record format.

    With `by_name`, the client identifies topics by name. Without `takes_empty_batch`, it gets nothing instead of
    only an empty batch. This class is used only inside a broker, never on the wire.
    """

    by_name: bool = False
    takes_empty_batch: bool = True


class FetchResult(PartitionResult):
    """One partition's batches, which are the next `size` bytes of the payload, in list order.

    The first batch may start before the requested offset. If `lease` is False, the leader cannot prove that it still
    leads (L9), and the client should request newer metadata from other brokers.

    `high_watermark` is the offset at which reading ends. Without `read_uncommitted`, that is the last stable offset.
    `undecided` is (last stable offset, the partition's high watermark), and is set only while the two differ.

    `preferred_read_replica` is the follower to fetch from instead, or -1. Such a result has no records (C4).
    """

    size: int = 0
    high_watermark: int = -1
    log_start_offset: int = -1
    lease: bool = True
    undecided: tuple[int, int] | None = None
    preferred_read_replica: int = -1

    @property
    def ends(self) -> tuple[int, int]:
        """The partition's last stable offset and high watermark."""
        return self.undecided or (self.high_watermark, self.high_watermark)


class KafkaFetchResult(FetchResult):
    """A result with abort markers, for a Kafka client that reads committed records. Never on the wire.

    `aborted` is the result of `records.visibility.aborted_transactions`.
    """

    aborted: Sequence[bytes] = ()


class FetchResponse(Message):
    """For a full fetch, one result per partition of the request, in its order.

    An incremental fetch returns only the session's partitions that have records, an error or a changed result.
    `session_id` is 0 if the broker keeps no session.
    """

    partitions: list[FetchResult]
    session_id: int = 0


class KafkaFetchResponse(FetchResponse):
    """The response to a `KafkaFetchRequest` in a session. `requested` has the partition of each result."""

    requested: Sequence[KafkaFetchPartition] = ()


# -- list_offsets (8) -------------------------------------------------------------------------------------

AT_EARLIEST = -2
AT_LATEST = -1
AT_LOG_END = -3
AT_MAX_TIMESTAMP = -4
AT_EPOCH_END = -5
AT_EARLIEST_LOCAL = -6
AT_LAST_UPLOADED = -7
"""Special values of `OffsetQuery.at`. Any other value is a timestamp, and selects the first record at or after it."""


class OffsetQuery(PartitionRef):
    """Looks up one offset. `at` is a timestamp or one of the `AT_` constants.

    `AT_LATEST` is the high watermark, `AT_LOG_END` the leader's log end, `AT_MAX_TIMESTAMP` the first record with the
    largest timestamp, and `AT_EPOCH_END` the end of the leader epoch `record_epoch`. `AT_EARLIEST_LOCAL` is the first
    offset on the leader's disk, and `AT_LAST_UPLOADED` the last one in the remote store, or -1. These two are
    refused until a topic of the cluster has been tiered.
    """

    at: Annotated[int, Meta(ge=-7, le=2**63 - 1)] = AT_LATEST
    leader_epoch: Epoch = NO_EPOCH
    record_epoch: Epoch = NO_EPOCH


class ListOffsetsRequest(Message):
    """Looks up offsets in several partitions.

    Without `read_uncommitted`, `AT_LATEST` is the last stable offset, and timestamps match only committed records.
    """

    partitions: Annotated[list[OffsetQuery], Meta(max_length=MAX_PARTITIONS_PER_REQUEST)]
    read_uncommitted: bool = False


class OffsetResult(PartitionResult):
    """The offset that was found.

    Attributes:
        offset: -1 if no record is at or after the requested timestamp.
        timestamp: The record's timestamp, or -1 if the query was not about timestamps.
        record_epoch: The leader epoch that wrote the offset or, for AT_EPOCH_END, the one that ends there.
    """

    offset: int = -1
    timestamp: int = -1
    leader_epoch: int = NO_EPOCH
    record_epoch: int = NO_EPOCH


class ListOffsetsResponse(Message):
    """One result per query, in its order."""

    partitions: list[OffsetResult]


# -- describe_logs (9) ------------------------------------------------------------------------------------


class DescribeLogsRequest(Message):
    """Describes this broker's logs, in pages of partitions.

    Attributes:
        topics: None means all topics.
        after: The previous response's `next_page`.
        segments: Also list each log's segments.
        partitions: If set, only these partitions are described.
        details: Also return the segment properties that must be read from disk.
    """

    topics: Names | None = None
    after: Annotated[list[Any], Meta(max_length=2)] | None = None
    segments: bool = False
    partitions: Annotated[list[PartitionRef], Meta(max_length=MAX_PARTITIONS_PER_REQUEST)] | None = None
    details: bool = False


class SegmentInfo(Message):
    """One segment file. `max_timestamp` is -1 if it is empty.

    `stale` means that the segment was indexed with a strategy other than the topic's current one, or that its index
    must be rebuilt for another reason. The fields after `stale` are set only if `details` was requested, and -1 means
    unknown. `is_open` means that the log file is open, and `is_mapped` that the index is mapped or kept in memory.
    """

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
    """The state of a partition's log.

    `index_stale_bytes` is the size of the segments whose index is stale (see `SegmentInfo`), and `index_stale_segments`
    counts the sealed ones among them. Compaction has processed all offsets below `compacted_to`. `health` is "ok", or
    describes the log's damage or error.

    `size` and `segments` describe the broker's disk. A tiered partition has the offsets from `local_start_offset` on
    there, and `remote_size` bytes below `remote_end_offset` in the remote store. Otherwise these three are -1.
    """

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
    last_stable_offset: int = -1
    local_start_offset: int = -1
    remote_end_offset: int = -1
    remote_size: int = -1

    @property
    def first_offset_on_disk(self) -> int:
        """The offset from which `size` counts."""
        return self.log_start_offset if self.local_start_offset < 0 else self.local_start_offset


class DescribeLogsResponse(Message):
    """One page of logs. `health` lists the reasons why this broker needs attention, and is empty if it is healthy."""

    partitions: list[LogInfo]
    next_page: list[Any] | None = None
    health: list[str] = field(default_factory=list)
