"""Topic configuration keys, with their parsers, defaults and descriptions.

Values are sent and stored as canonical strings (`604800000`, not `7d`), so that all broker versions agree. The parsers
run in the replicated state machine, also on commands logged by older versions, so what they accept and return must not
change, except for a setting's `later_values`. User input is first converted by `config_input.py`.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from functools import cached_property, lru_cache
from typing import Any, ClassVar, Final

import msgspec

from flyq.model.errors import ConfigError, InvalidConfig
from flyq.model.feature_levels import EMPTY_POLICY_LEVEL, RECORD_SETTINGS_LEVEL, SHARE_GROUPS_LEVEL
from flyq.model.index_fields import canonical_index_fields
from flyq.model.limits import (
    CLOCK_SKEW_MS,
    GIB,
    KIB,
    MAX_BATCH_BYTES,
    MAX_CONFIG_VALUE,
    MAX_PARTITIONS_PER_TOPIC,
    MAX_SEGMENT_BYTES,
    MIB,
    MIN_SEGMENT_BYTES,
)
from flyq.model.nearest import did_you_mean
from flyq.model.settings.config_key import ConfigKey, Kind, NumberParser, Scope
from flyq.model.settings.tiered_config import (
    AS_RETENTION,
    LOCAL_RETENTION_BYTES,
    LOCAL_RETENTION_MS,
    is_tiered,
    tiered_settings,
)
from flyq.model.units import parse_stored_duration_ms, parse_stored_size

FOREVER: Final = -1
"""The value that disables a retention limit."""

DAY_MS = 86_400_000
MAX_DURATION_MS = 10**15
MAX_LIMIT = 10**18
MAX_FLUSH_MESSAGES = 10**12
NO_TIMESTAMP_LIMIT = 2**63 - 1

SHARE_DELAY_MS = "share.delay.ms"
TIERED_FIELDS: Final = frozenset(("tiered", "local_ms", "local_bytes"))
"""The fields of `TopicConfig` that are derived from the settings in `tiered_config`."""
BUILT_IN_RETENTION: Final = ("time-and-size", "none")

RESTORED_FROM = "restore.backup.id"
RESTORE_INCOMPLETE = "restore.incomplete"
"""Keys that a restore adds to a topic's configuration to record its progress (M11). Users cannot set them."""
FROZEN = "frozen"
"""The value of `RESTORED_FROM` for a topic that is closed to clients until a restore replaces it (M14)."""
IMPORT_MARKER_PREFIX = "cafca0"
"""The start of `RESTORED_FROM` for a topic that is imported from Kafka."""
IMPORT_TEXT = "being imported from Kafka, and closed to clients until `flyq admin import-kafka --finish`"


def is_import_marker(marker: str) -> bool:
    """Whether a value of `RESTORED_FROM` is an import's. Use it only for messages: a random backup id can match."""
    return marker.startswith(IMPORT_MARKER_PREFIX)


def is_importing(configs: Mapping[str, str]) -> bool:
    """Return whether a topic's stored configuration marks an unfinished import from Kafka."""
    return RESTORE_INCOMPLETE in configs and is_import_marker(configs.get(RESTORED_FROM, ""))


class TopicConfig(msgspec.Struct, frozen=True, dict=True):
    """Parsed configuration. Field names are the keys with `.` written `_`, except for `TIERED_FIELDS`."""

    restoring: ClassVar[bool] = False

    segment_bytes: int = GIB
    segment_ms: int = 7 * DAY_MS
    retention_bytes: int = FOREVER
    retention_ms: int = 7 * DAY_MS
    retention_strategy: str = "time-and-size"
    cleanup_policy: str = "delete"
    compaction_strategy: str = "dirty-ratio"
    min_cleanable_dirty_ratio: float = 0.5
    min_compaction_lag_ms: int = 0
    max_compaction_lag_ms: int = FOREVER
    delete_retention_ms: int = DAY_MS
    file_delete_delay_ms: int = 60_000
    index_strategy: str = "sparse-bytes"
    index_strategy_partitions: str = ""
    index_interval_bytes: int = 4096
    index_interval_records: int = 1000
    index_interval_ms: int = 1000
    index_secondary: str = ""
    flush_policy: str = "group"
    flush_ms: int = 1000
    flush_messages: int = 10_000
    flush_max_unflushed_bytes: int = 256 * MIB
    max_message_bytes: int = 8 * MIB
    min_insync_replicas: int = 2
    partitioner: str = "sticky-key-hash"
    validate_records: str = "full"
    validators: str = ""
    compression_type: str = "producer"
    message_timestamp_type: str = "CreateTime"
    message_timestamp_before_max_ms: int = NO_TIMESTAMP_LIMIT
    message_timestamp_after_max_ms: int = NO_TIMESTAMP_LIMIT
    share_delay_ms: int = 0
    errors_deadletterqueue_group_enable: str = "false"
    tiered: bool = False
    local_ms: int = FOREVER
    """The age at which a tiered topic evicts uploaded records. It also applies during a restore (U6)."""
    local_bytes: int = FOREVER

    def retention_cutoff(self, now_ms: int) -> int:
        """Return the oldest timestamp that a finite `retention.ms` keeps. It counts from when a job is due (Q14)."""
        return now_ms - self.retention_ms - self.share_delay_ms

    @property
    def timestamp_tolerance_ms(self) -> int:
        """How far in the future a timestamp may be for both retention and `share.delay.ms` to follow it (Q18)."""
        return max(CLOCK_SKEW_MS, self.share_delay_ms)

    def index_strategy_of(self, partition: int) -> str:
        """Return the name of a partition's index strategy, which is the topic's unless it is overridden."""
        return strategies_of_partitions(self.index_strategy_partitions).get(partition, self.index_strategy)

    @property
    def deletes(self) -> bool:
        """Whether retention deletes old segments by time and size."""
        return "delete" in self.cleanup_policy

    @property
    def expiry_ms(self) -> int | None:
        """The age at which retention deletes records, or None if they never expire."""
        expires = self.deletes and self.retention_ms != FOREVER and self.retention_strategy != "none"
        return self.retention_ms + self.share_delay_ms if expires else None

    @property
    def size_limit(self) -> int | None:
        """The size of a partition beyond which retention deletes records, or None if there is no limit."""
        limited = self.deletes and self.retention_bytes != FOREVER and self.retention_strategy != "none"
        return self.retention_bytes if limited else None

    @cached_property
    def compacts(self) -> bool:
        """Whether compaction keeps only the latest record of each key (S8)."""
        return "compact" in self.cleanup_policy

    @property
    def uses_append_time(self) -> bool:
        """Whether the leader replaces the producer's timestamps with its own time."""
        return self.message_timestamp_type == "LogAppendTime"

    @cached_property
    def stores_batches_as_sent(self) -> bool:
        """Whether the topic has no validators or timestamp limits, and never rewrites a batch."""
        narrowest = min(self.message_timestamp_before_max_ms, self.message_timestamp_after_max_ms)
        is_unchanged = self.compression_type == "producer" and not self.uses_append_time
        return is_unchanged and not self.validators and narrowest >= NO_TIMESTAMP_LIMIT


class RestoringConfig(TopicConfig, frozen=True):
    """The configuration of a topic whose restore is incomplete (M11)."""

    restoring: ClassVar[bool] = True


def _size(low: int, high: int) -> NumberParser:
    return NumberParser(low, high, parse_stored_size)


def _duration(low: int, high: int = MAX_DURATION_MS) -> NumberParser:
    return NumberParser(low, high, parse_stored_duration_ms)


def _limit(parse: Callable[[str], int]) -> NumberParser:
    return NumberParser(0, MAX_LIMIT, parse, dict.fromkeys(("-1", "forever", "unlimited"), FOREVER))


def _ratio(text: str) -> float:
    try:
        value = float(text)
    except ValueError:
        raise ConfigError(f"{text[:100]!r} is not a number from 0 to 1; write for example 0.5") from None
    if not 0 <= value <= 1:  # also rejects NaN
        raise ConfigError(f"must be from 0 to 1, not {text[:100]}")
    return value


def _cleanup_policy(text: str) -> str:
    """Parse `cleanup.policy`, sorting its parts so that the result is canonical."""
    parts = sorted({part.strip() for part in text.split(",")}) if text.strip() else []
    if not set(parts) <= {"compact", "delete"}:
        raise ConfigError(f"must be one of delete, compact, compact,delete and empty, not {text[:100]!r}")
    return ",".join(parts)


def _choice(*allowed: str) -> Callable[[str], str]:
    def read(text: str) -> str:
        if text not in allowed:
            raise ConfigError(f"must be one of {', '.join(allowed)}, not {text!r}")
        return text

    return read


def _name(text: str) -> str:
    """Check the syntax of a strategy name. The broker checks separately that the strategy exists."""
    if not text or len(text) > 100 or not all(c.isalnum() or c in "-_." for c in text):
        raise ConfigError(f"{text[:100]!r} is not a valid strategy name")
    return text


_VALIDATOR = re.compile(r"[A-Za-z0-9._-]+(:[!-+.-~-]+)?\Z")


def _validators(text: str) -> str:
    """Parse a list of validators, each `name` or `name:argument`, in order. The broker checks that they exist."""
    validators = [part.strip() for part in text.split(",") if part.strip()]
    for validator in validators:
        if len(validator) > 200 or not _VALIDATOR.match(validator):
            raise ConfigError(f"{validator[:100]!r} is not a validator; write NAME or NAME:ARGUMENT")
    return ",".join(validators)


@lru_cache(maxsize=128)  # housekeeping asks for each partition
def strategies_of_partitions(text: str) -> Mapping[int, str]:
    """Convert a canonical value such as `3=per-batch,7=sparse-time` to a mapping."""
    return {int(number): name for number, _, name in (part.partition("=") for part in text.split(",") if part)}


def _partition_strategies(text: str) -> str:
    """Parse `index.strategy.partitions`, sorting its entries by partition."""
    strategies: dict[int, str] = {}
    for part in filter(None, map(str.strip, text.split(","))):
        number, equals, name = part.partition("=")
        if not equals or not number.strip().isdecimal() or not number.isascii() or len(number) > 20:
            raise ConfigError(f"must have the form 0=per-batch,3=sparse-time, not {text[:100]!r}")
        partition = NumberParser(0, MAX_PARTITIONS_PER_TOPIC - 1)(number)
        if partition in strategies:
            raise ConfigError(f"names partition {partition} twice")
        strategies[partition] = _name(name.strip())
    return ",".join(f"{partition}={name}" for partition, name in sorted(strategies.items()))


TOPIC_CONFIG_KEYS: dict[str, ConfigKey] = {
    "segment.bytes": ConfigKey(
        Kind.INT_SIZE,
        _size(MIN_SEGMENT_BYTES, MAX_SEGMENT_BYTES),
        "size at which a segment is rolled, unless retention.bytes needs less; a small disk lowers the default",
        kafka_broker_name="log.segment.bytes",
    ),
    "segment.ms": ConfigKey(
        Kind.DURATION,
        _duration(1),
        "a segment is rolled when its first record is this old",
        kafka_broker_name="log.roll.ms",
    ),
    "retention.bytes": ConfigKey(
        Kind.LONG_SIZE,
        _limit(parse_stored_size),
        "oldest segments are deleted beyond this size; -1 = never",
        kafka_broker_name="log.retention.bytes",
        unlimited=FOREVER,
        decides_retention=True,
    ),
    "retention.ms": ConfigKey(
        Kind.DURATION,
        _limit(parse_stored_duration_ms),
        "segments older than this are deleted; -1 = never",
        kafka_broker_name="log.retention.ms",
        unlimited=FOREVER,
        could_mean_months=True,
        decides_retention=True,
    ),
    "retention.strategy": ConfigKey(
        Kind.TEXT,
        _name,
        "strategy that selects segments for deletion",
        decides_retention=True,
    ),
    "cleanup.policy": ConfigKey(
        Kind.LIST,
        _cleanup_policy,
        "delete (apply retention), compact (keep each key's latest record), compact,delete, or empty (keep all)",
        later_values={"": EMPTY_POLICY_LEVEL},
        kafka_broker_name="log.cleanup.policy",
        lowercase=True,
        decides_retention=True,
    ),
    "compaction.strategy": ConfigKey(Kind.TEXT, _name, "strategy that decides when to compact"),
    "min.cleanable.dirty.ratio": ConfigKey(
        Kind.RATIO,
        _ratio,
        "uncompacted fraction of the log that triggers compaction",
        kafka_broker_name="log.cleaner.min.cleanable.ratio",
    ),
    "min.compaction.lag.ms": ConfigKey(
        Kind.DURATION,
        _duration(0),
        "minimum age of a record before it is compacted",
        kafka_broker_name="log.cleaner.min.compaction.lag.ms",
        could_mean_months=True,
        decides_retention=True,
    ),
    "max.compaction.lag.ms": ConfigKey(
        Kind.DURATION,
        _limit(parse_stored_duration_ms),
        "record age that triggers compaction regardless of the ratio; -1 = never",
        kafka_broker_name="log.cleaner.max.compaction.lag.ms",
        unlimited=FOREVER,
        kafka_maximum=FOREVER,
        could_mean_months=True,
    ),
    "delete.retention.ms": ConfigKey(
        Kind.DURATION,
        _duration(0),
        "how long a tombstone is retained after its first compaction",
        kafka_broker_name="log.cleaner.delete.retention.ms",
        could_mean_months=True,
        decides_retention=True,
    ),
    "file.delete.delay.ms": ConfigKey(
        Kind.DURATION,
        _duration(0),
        "delay before deleted segment files are removed from disk",
        kafka_broker_name="log.segment.delete.delay.ms",
    ),
    "index.strategy": ConfigKey(Kind.TEXT, _name, "strategy that selects offset index entries"),
    "index.strategy.partitions": ConfigKey(
        Kind.LIST, _partition_strategies, "per-partition index strategies, such as 0=per-batch,3=sparse-time"
    ),
    "index.interval.bytes": ConfigKey(
        Kind.INT_SIZE,
        _size(64, GIB),
        "bytes between index entries with index.strategy=sparse-bytes",
        kafka_broker_name="log.index.interval.bytes",
    ),
    "index.interval.records": ConfigKey(
        Kind.INT, NumberParser(1, 10**9), "records between index entries with index.strategy=sparse-records"
    ),
    "index.interval.ms": ConfigKey(
        Kind.DURATION, _duration(1), "time between index entries with index.strategy=sparse-time"
    ),
    "index.secondary": ConfigKey(
        Kind.LIST, canonical_index_fields, "fields with a secondary index: key, header:NAME, json:PATH, cbor:PATH"
    ),
    "flush.policy": ConfigKey(
        Kind.TEXT,
        _choice("group", "interval", "os"),
        "when data is flushed to disk",
        lowercase=True,
    ),
    "flush.ms": ConfigKey(
        Kind.DURATION,
        _duration(1),
        "maximum time between flushes with flush.policy=interval",
        kafka_broker_name="log.flush.interval.ms",
    ),
    "flush.messages": ConfigKey(
        Kind.LONG,
        NumberParser(1, MAX_FLUSH_MESSAGES),
        "maximum records between flushes with flush.policy=interval",
        kafka_broker_name="log.flush.interval.messages",
        kafka_maximum=MAX_FLUSH_MESSAGES,
    ),
    "flush.max.unflushed.bytes": ConfigKey(
        Kind.LONG_SIZE,
        _size(MIB, 64 * GIB),
        "unflushed bytes above which producers wait, with flush.policy=group or interval",
    ),
    "max.message.bytes": ConfigKey(
        Kind.INT_SIZE,
        _size(KIB, MAX_BATCH_BYTES),
        "maximum size of a record batch",
        kafka_broker_name="message.max.bytes",
    ),
    "min.insync.replicas": ConfigKey(
        Kind.INT,
        NumberParser(1, 5),
        "in-sync replicas required for acks=all (capped at the replication factor)",
        kafka_broker_name="min.insync.replicas",
        scope=Scope.CLUSTER,
    ),
    "partitioner": ConfigKey(Kind.TEXT, _name, "how producers assign records to partitions"),
    "validate.records": ConfigKey(
        Kind.TEXT,
        _choice("header", "full"),
        "full (check every produced record) or header (check only batch headers and checksums)",
        lowercase=True,
    ),
    "validators": ConfigKey(
        Kind.LIST, _validators, "validators for every batch, such as key-required,header-required:trace-id"
    ),
    "compression.type": ConfigKey(
        Kind.TEXT,
        _choice("producer", "uncompressed", "gzip", "snappy", "lz4", "zstd"),
        "codec of stored batches: producer (as sent), uncompressed, gzip, snappy, lz4 or zstd",
        kafka_broker_name="compression.type",
        feature_level=RECORD_SETTINGS_LEVEL,
        kafka_only_value="producer",
        lowercase=True,
        spellings={"none": "uncompressed"},
    ),
    "message.timestamp.type": ConfigKey(
        Kind.TEXT,
        _choice("CreateTime", "LogAppendTime"),
        "CreateTime (the producer's timestamp) or LogAppendTime (the leader's)",
        kafka_broker_name="log.message.timestamp.type",
        feature_level=RECORD_SETTINGS_LEVEL,
        kafka_only_value="CreateTime",
        spellings={"createtime": "CreateTime", "logappendtime": "LogAppendTime"},
    ),
    "message.timestamp.before.max.ms": ConfigKey(
        Kind.DURATION,
        _duration(0, NO_TIMESTAMP_LIMIT),
        "how far a CreateTime timestamp may be behind the leader's clock",
        kafka_broker_name="log.message.timestamp.before.max.ms",
        feature_level=RECORD_SETTINGS_LEVEL,
        kafka_only_value=str(NO_TIMESTAMP_LIMIT),
        unlimited=NO_TIMESTAMP_LIMIT,
    ),
    "message.timestamp.after.max.ms": ConfigKey(
        Kind.DURATION,
        _duration(0, NO_TIMESTAMP_LIMIT),
        "how far a CreateTime timestamp may be ahead of the leader's clock",
        kafka_broker_name="log.message.timestamp.after.max.ms",
        feature_level=RECORD_SETTINGS_LEVEL,
        kafka_only_value=str(NO_TIMESTAMP_LIMIT),
        unlimited=NO_TIMESTAMP_LIMIT,
    ),
    SHARE_DELAY_MS: ConfigKey(
        Kind.DURATION,
        _duration(0),
        "age at which share groups first get a record, and from which retention.ms counts; "
        "needs message.timestamp.type=LogAppendTime",
        feature_level=SHARE_GROUPS_LEVEL,
        scope=Scope.TOPIC,
    ),
    "errors.deadletterqueue.group.enable": ConfigKey(
        Kind.BOOLEAN,
        _choice("true", "false"),
        "whether brokers may write the dead letters of share groups to this topic",
        feature_level=SHARE_GROUPS_LEVEL,
        scope=Scope.TOPIC,
        lowercase=True,
    ),
}
"""Every topic setting. See "Adding a topic setting" in CONTRIBUTING.md."""

TOPIC_ONLY_KEYS = tuple(key for key, setting in TOPIC_CONFIG_KEYS.items() if setting.scope is Scope.TOPIC)
"""The settings that have no cluster or broker default."""
_NO_BROKER_DEFAULT = {key for key, setting in TOPIC_CONFIG_KEYS.items() if setting.scope is Scope.CLUSTER}
_DESCRIBED_ONLY_IF_SET = {SHARE_DELAY_MS, "errors.deadletterqueue.group.enable"}
"""These concern only the topics of queues."""


def broker_defaults(configs: Mapping[str, str]) -> dict[str, str]:
    """Return the topic defaults that a broker's `log` section sets, without those of `Scope.CLUSTER`."""
    return {key: value for key, value in configs.items() if key not in _NO_BROKER_DEFAULT}


def kafka_maximum(setting: ConfigKey) -> int | None:
    """Return the value of a setting that Kafka clients see as `Long.MAX_VALUE`, if it has one."""
    if setting.kafka_maximum is None and setting.kind is Kind.DURATION:
        return MAX_DURATION_MS
    return setting.kafka_maximum


def field_name(key: str) -> str:
    """`segment.bytes` -> `segment_bytes`."""
    return key.replace(".", "_")


def canonical_config(configs: Mapping[str, str]) -> dict[str, str]:
    """Validate the settings in a metadata command, and return their canonical form. Raises `InvalidConfig`."""
    result: dict[str, str] = {}
    for key, text in configs.items():
        config_key = TOPIC_CONFIG_KEYS.get(key)
        if config_key is None:
            raise InvalidConfig(f"there is no topic configuration {key[:100]!r}{did_you_mean(key, TOPIC_CONFIG_KEYS)}")
        if len(str(text)) > MAX_CONFIG_VALUE:
            raise InvalidConfig(
                f"{key} has a value of {len(str(text)):,} characters, at most {MAX_CONFIG_VALUE:,} are allowed"
            )
        try:
            result[key] = str(config_key.parse(str(text)))
        except (ConfigError, ValueError, OverflowError) as error:
            raise InvalidConfig(f"{key}={str(text)[:100]}: {error}") from None
    return result


def parse_topic_config(canonical: Mapping[str, str]) -> TopicConfig:
    """Parse stored values. Keys that only a newer version knows are ignored."""
    fields: dict[str, Any] = {}
    for key, text in canonical.items():
        config_key = TOPIC_CONFIG_KEYS.get(key)
        if config_key is not None:
            fields[field_name(key)] = config_key.parse(text)
    if is_tiered(canonical):
        fields.update(_tiered_fields(TopicConfig(**fields), canonical))
    if RESTORE_INCOMPLETE in canonical:
        # Until the restore is complete, neither retention nor compaction may remove records.
        fields.update(cleanup_policy="delete", retention_strategy="none", flush_policy="group")
        return RestoringConfig(**fields)
    return TopicConfig(**fields)


def _tiered_fields(config: TopicConfig, canonical: Mapping[str, str]) -> dict[str, Any]:
    """Replace the inherited values that a tiered topic cannot have with ones that keep its records."""
    strategy = config.retention_strategy if config.retention_strategy in BUILT_IN_RETENTION else "none"
    fields: dict[str, Any] = {"cleanup_policy": "delete" if config.deletes else "", "retention_strategy": strategy}
    total = msgspec.structs.replace(config, **fields)
    for name, key, limit in (
        ("local_ms", LOCAL_RETENTION_MS, total.expiry_ms),
        ("local_bytes", LOCAL_RETENTION_BYTES, total.size_limit),
    ):
        value = int(canonical.get(key, AS_RETENTION))
        fields[name] = value if value != AS_RETENTION else FOREVER if limit is None else limit
    return {**fields, "tiered": True, "index_secondary": ""}


def tiering_conflicts(canonical: Mapping[str, str]) -> list[str]:
    """Describe the settings that a tiered topic cannot have. `canonical` includes the inherited values."""
    if not is_tiered(canonical):
        return []
    config = parse_topic_config({key: value for key, value in canonical.items() if key in TOPIC_CONFIG_KEYS})
    unsupported = {
        "cleanup.policy": config.compacts,
        "index.secondary": config.index_secondary,
        "retention.strategy": config.retention_strategy not in BUILT_IN_RETENTION,
    }
    found = [f"a tiered topic cannot have {key}={canonical[key]}" for key, is_set in unsupported.items() if is_set]
    for key, total in ((LOCAL_RETENTION_MS, config.retention_ms), (LOCAL_RETENTION_BYTES, config.retention_bytes)):
        local = int(canonical.get(key, AS_RETENTION))
        if total != FOREVER and (local > total or local == FOREVER):
            found.append(f"{key}={local} exceeds {key.removeprefix('local.')}={total}")
    return found


def effective_values(canonical: Mapping[str, str]) -> dict[str, str]:
    """Return the value of every setting: the one in `canonical`, or else the default."""
    parsed = parse_topic_config(canonical)
    return {key: str(getattr(parsed, field_name(key))) for key in TOPIC_CONFIG_KEYS}


def describe_config(**layers: Mapping[str, str]) -> dict[str, tuple[str, str]]:
    """Return the effective value and origin of every key, except unset ones of `_DESCRIBED_ONLY_IF_SET`.

    `layers` hold canonical values, lowest precedence first. The origin is the name of the last layer that sets the key,
    or `default`.
    """
    merged = {key: value for layer in layers.values() for key, value in layer.items()}
    incomplete = merged.pop(RESTORE_INCOMPLETE, "")
    origins = {key: name for name, layer in layers.items() for key in layer}
    described = {
        key: (value, origins.get(key, "default"))
        for key, value in effective_values(merged).items()
        if key in merged or key not in _DESCRIBED_ONLY_IF_SET
    }
    described |= {key: (value, origins[key]) for key, value in tiered_settings(merged).items()}
    return described | {RESTORE_INCOMPLETE: (incomplete, "topic")} if incomplete else described
