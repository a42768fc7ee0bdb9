"""Types of the client's options and settings dictionaries. `flyq` exports them for use in annotations.

These types are for type checkers, and list only the documented keys and values. At run time, the client and the broker
do their own validation.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set, ValuesView
from datetime import datetime, timedelta
from ssl import SSLContext
from typing import TYPE_CHECKING, Literal, TypeAlias, TypedDict

from flyq.client.credentials.tokens import TokenFunction
from flyq.client.events import OnState
from flyq.client.listener import Listener
from flyq.model.ids import TopicPartition
from flyq.records.message import HeadersLike

Acks: TypeAlias = Literal[0, 1, -1, "0", "1", "-1", "all"]
"""The acknowledgement that a producer waits for. `-1` means `"all"`."""

Compression: TypeAlias = Literal["none", "gzip", "snappy", "lz4", "zstd"]
"""A producer's compression codec."""

AutoOffsetReset: TypeAlias = Literal["earliest", "latest", "none"]
"""Where a consumer reads when it has no valid offset."""

IsolationLevel: TypeAlias = Literal["read_committed", "read_uncommitted"]
"""Whether a reader also gets the records of open and aborted transactions."""

Ordering: TypeAlias = Literal["key", "partition"]
"""Whether `Consumer.run` preserves the order of records per key or per partition."""

OffsetPosition: TypeAlias = Literal["earliest", "latest", "log_end"]
"""A named position for `Admin.list_offsets`."""

if TYPE_CHECKING:
    # `create_topics` takes names or a dict of settings. `Iterable[str]` would match any dict with string keys, so type
    # checkers would accept a dict with wrong settings.
    TopicNames: TypeAlias = Sequence[str] | Set[str] | Iterator[str] | ValuesView[str]
else:
    TopicNames = Iterable[str]

_Duration: TypeAlias = int | str | timedelta  # milliseconds, or text such as "7d"
_Size: TypeAlias = int | str  # bytes, or text such as "1GiB"
_Count: TypeAlias = int | str

TopicConfigs = TypedDict(
    "TopicConfigs",
    {
        "segment.bytes": _Size,
        "segment.ms": _Duration,
        "retention.bytes": _Size,
        "retention.ms": _Duration,
        "retention.strategy": str,
        "cleanup.policy": Literal["delete", "compact", "compact,delete", "delete,compact", ""],
        "compaction.strategy": str,
        "min.cleanable.dirty.ratio": float | str,
        "min.compaction.lag.ms": _Duration,
        "max.compaction.lag.ms": _Duration,
        "delete.retention.ms": _Duration,
        "file.delete.delay.ms": _Duration,
        "index.strategy": str,
        "index.strategy.partitions": str,
        "index.interval.bytes": _Size,
        "index.interval.records": _Count,
        "index.interval.ms": _Duration,
        "index.secondary": str | list[str],
        "flush.policy": Literal["group", "interval", "os"],
        "flush.ms": _Duration,
        "flush.messages": _Count,
        "flush.max.unflushed.bytes": _Size,
        "max.message.bytes": _Size,
        "min.insync.replicas": _Count,
        "partitioner": str,
        "validate.records": Literal["header", "full"],
        "validators": str | list[str],
        "compression.type": Literal["producer", "uncompressed", "none", "gzip", "snappy", "lz4", "zstd"],
        "share.delay.ms": _Duration,
        "errors.deadletterqueue.group.enable": Literal["true", "false"],
        "message.timestamp.type": Literal["CreateTime", "LogAppendTime"],
        "message.timestamp.before.max.ms": _Duration,
        "message.timestamp.after.max.ms": _Duration,
        # Kafka's keys, which a topic accepts at their defaults. They cannot be cluster-wide defaults.
        # With `storage.remote_url`, those of tiered storage take other values too.
        "compression.gzip.level": int | str,
        "compression.lz4.level": int | str,
        "compression.zstd.level": int | str,
        "follower.replication.throttled.replicas": str,
        "leader.replication.throttled.replicas": str,
        "local.retention.bytes": int | str,
        "local.retention.ms": int | str,
        "max.decompressed.message.bytes": int | str,
        "message.downconversion.enable": bool | str,
        "message.timestamp.difference.max.ms": int | str,
        "preallocate": bool | str,
        "remote.copy.lag.bytes": int | str,
        "remote.copy.lag.ms": int | str,
        "remote.log.copy.disable": bool | str,
        "remote.log.delete.on.disable": bool | str,
        "remote.storage.enable": bool | str,
        "segment.index.bytes": int | str,
        "segment.jitter.ms": int | str,
        "unclean.leader.election.enable": bool | str,
    },
    total=False,
)
"""The configuration of a topic, or the cluster-wide defaults for topics."""

GroupConfigs = TypedDict(
    "GroupConfigs",
    {
        "assignor": str,
        "session.timeout.ms": _Duration,
        "heartbeat.interval.ms": _Duration,
        "offsets.retention.ms": _Duration,
        "max.members": _Count,
        "share.auto.offset.reset": str,
        "share.isolation.level": Literal["read_committed", "read_uncommitted"],
        "share.record.lock.duration.ms": _Duration,
        "share.delivery.count.limit": _Count,
        "share.partition.max.record.locks": _Count,
        "share.renew.acknowledge.enable": bool | str,
        "share.session.timeout.ms": _Duration,
        "share.heartbeat.interval.ms": _Duration,
        "errors.deadletterqueue.topic.name": str,
        "errors.deadletterqueue.copy.record.enable": bool | str,
    },
    total=False,
)
"""The configuration of a consumer group or share group."""


class NewTopic(TypedDict, total=False):
    """The settings of one topic in `Admin.create_topics`."""

    num_partitions: int
    replication_factor: int
    configs: TopicConfigs | None


class TopicChange(TypedDict, total=False):
    """The changes to one topic in `Admin.alter_topics`."""

    set: TopicConfigs | None
    remove: Iterable[str] | None
    num_partitions: int


class QuotaLimits(TypedDict, total=False):
    """The limits that `Admin.alter_quota` sets."""

    bytes_in_per_second: int
    bytes_out_per_second: int
    requests_per_second: int
    connections: int
    partitions: int
    producer_ids: int
    groups: int


class ConnectionOptions(TypedDict, total=False):
    """The keyword arguments of `connect`, except `client_id`."""

    rack: str
    request_timeout_ms: int | timedelta
    connect_timeout_ms: int | timedelta
    retry_backoff_ms: int | timedelta
    retry_backoff_max_ms: int | timedelta
    metadata_max_age_ms: int | timedelta
    close_timeout_ms: int | timedelta | None
    ssl: SSLContext | str | bool | None
    user: str
    password: str
    token: str | TokenFunction
    token_file: str | os.PathLike[str]
    token_url: str
    token_scope: str
    token_parameters: Mapping[str, str] | str
    on_state: OnState | None


class ClientOptions(ConnectionOptions, total=False):
    """The keyword arguments of `connect`."""

    client_id: str


class ProducerOptions(TypedDict, total=False):
    """The keyword arguments of `Client.producer`, except the serializers, which determine the producer's type."""

    acks: Acks
    enable_idempotence: bool | None
    linger_ms: float | timedelta | None
    batch_size: int
    buffer_memory: int
    max_in_flight: int
    max_request_bytes: int | None
    compression: Compression
    delivery_timeout_ms: int | timedelta | None
    partitioner: str
    transactional_id: str | bytes | None
    transaction_timeout_ms: int | timedelta
    raise_errors: bool


class ConsumerOptions(TypedDict, total=False):
    """The keyword arguments of `Client.consumer`, except `group_id` and the deserializers.

    Those arguments are left out because they determine the consumer's type.
    """

    pattern: str | re.Pattern[str] | None
    wait_for_topics: bool
    partitions: Iterable[TopicPartition]
    group_instance_id: str | bytes | None
    partition_assignment_strategy: str
    max_poll_interval_ms: int | timedelta
    enable_auto_commit: bool
    auto_commit_interval_ms: int | timedelta
    listener: Listener | None
    auto_offset_reset: AutoOffsetReset | None
    fetch_max_wait_ms: int | timedelta
    fetch_min_bytes: int
    fetch_max_bytes: int
    max_partition_fetch_bytes: int
    prefetch_bytes: int
    max_poll_records: int
    max_decompressed_bytes: int
    check_crcs: bool
    isolation_level: IsolationLevel


class SendOptions(TypedDict, total=False):
    """The keyword arguments of `Producer.send`, for a producer without serializers."""

    key: bytes | None
    headers: HeadersLike | None
    partition: int | None
    timestamp: int | datetime | None
