"""Kafka's topic configuration keys that have no effect in FlyQ.

A value is accepted if it describes what FlyQ does anyway, or if it only tunes performance. From feature level 5 on, the
value is stored so that tools read back what they set. Values are validated in the replicated state machine, where every
release must reach the same result, so the set of accepted values must not change. For the keys that take effect
with a remote store, see `tiered_config`.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import NamedTuple

from flyq.model.errors import InvalidConfig
from flyq.model.feature_levels import KAFKA_LEVEL, TIERED_LEVEL
from flyq.model.settings.config_key import Kind
from flyq.model.settings.tiered_config import DELETE_ON_DISABLE, TIERED_DEFAULTS
from flyq.model.settings.topic_config import TOPIC_CONFIG_KEYS

LONG_MAX = str(2**63 - 1)
"""Java's `Long.MAX_VALUE`, which Kafka's settings use to mean "no limit"."""


class KafkaOnlyKey(NamedTuple):
    """A Kafka-only key. It accepts `default` and values that match `pattern`, and refuses others with `error_text`."""

    kind: Kind
    default: str
    error_text: str
    pattern: str | None = None


_NUMBER = ("must be a number", r"-?[0-9]{1,19}")
_BOOLEAN = ("must be true or false", "true|false")
_REPLICAS = KafkaOnlyKey(Kind.LIST, "", "must be * or a list of PARTITION:BROKER", r"\*|[0-9:, ]+")
_NO_TIERED_STORAGE = "there is no tiered storage unless brokers have storage.remote_url; it is then set per topic"
_NO_PAUSE = "FlyQ cannot pause uploads; remove the setting, or turn off the topic's tiered storage"
_NOT_IN_FLYQ = "FlyQ's tiered storage has no such setting"

KAFKA_ONLY_KEYS = {
    "compression.gzip.level": KafkaOnlyKey(Kind.INT, "-1", *_NUMBER),
    "compression.lz4.level": KafkaOnlyKey(Kind.INT, "9", *_NUMBER),
    "compression.zstd.level": KafkaOnlyKey(Kind.INT, "3", *_NUMBER),
    "follower.replication.throttled.replicas": _REPLICAS,
    "leader.replication.throttled.replicas": _REPLICAS,
    "local.retention.bytes": KafkaOnlyKey(Kind.LONG_SIZE, "-2", _NO_TIERED_STORAGE),
    "local.retention.ms": KafkaOnlyKey(Kind.DURATION, "-2", _NO_TIERED_STORAGE),
    "message.downconversion.enable": KafkaOnlyKey(Kind.BOOLEAN, "false", *_BOOLEAN),
    "message.timestamp.difference.max.ms": KafkaOnlyKey(
        Kind.DURATION, LONG_MAX, "use message.timestamp.before.max.ms and message.timestamp.after.max.ms"
    ),
    "preallocate": KafkaOnlyKey(Kind.BOOLEAN, "false", *_BOOLEAN),
    "remote.storage.enable": KafkaOnlyKey(Kind.BOOLEAN, "false", _NO_TIERED_STORAGE),
    "segment.index.bytes": KafkaOnlyKey(Kind.INT_SIZE, "10485760", *_NUMBER),
    "segment.jitter.ms": KafkaOnlyKey(Kind.DURATION, "0", *_NUMBER),
    "unclean.leader.election.enable": KafkaOnlyKey(
        Kind.BOOLEAN, "false", "use flyq admin partitions recover to elect a replica that is not in sync"
    ),
}

UNSTORED_KEYS = {
    "max.decompressed.message.bytes": KafkaOnlyKey(Kind.INT_SIZE, "2147483639", "use validators=record-size:SIZE"),
    "remote.copy.lag.bytes": KafkaOnlyKey(Kind.LONG_SIZE, "-1", _NOT_IN_FLYQ),
    "remote.copy.lag.ms": KafkaOnlyKey(Kind.DURATION, "0", _NOT_IN_FLYQ),
    "remote.log.copy.disable": KafkaOnlyKey(Kind.BOOLEAN, "false", _NO_PAUSE),
    "remote.log.delete.on.disable": KafkaOnlyKey(Kind.BOOLEAN, "false", _NO_TIERED_STORAGE),
}
"""Keys that accept only their default and are removed before a proposal, so that adding one needs no feature level."""
ACCEPTED_KAFKA_KEYS = KAFKA_ONLY_KEYS | UNSTORED_KEYS

RECORD_SETTINGS = {
    key: setting.kafka_only_value for key, setting in TOPIC_CONFIG_KEYS.items() if setting.kafka_only_value is not None
}
"""Keys that take effect from feature level 6 (`RECORD_SETTINGS_LEVEL`) on, with their defaults.

At level 5 (`KAFKA_LEVEL`) they are Kafka-only keys that accept just these defaults.
"""


def required_feature_level(configs: Mapping[str, str], *, for_topic: bool = True) -> int:
    """Return the feature level needed to store canonical `configs`. `for_topic` is false for cluster-wide defaults."""
    return max((_level_of(key, value, for_topic) for key, value in configs.items()), default=1)


def _level_of(key: str, value: str, for_topic: bool) -> int:
    setting = TOPIC_CONFIG_KEYS.get(key)
    if key == DELETE_ON_DISABLE or TIERED_DEFAULTS.get(key, value) != value:
        return TIERED_LEVEL
    if setting is None:
        return KAFKA_LEVEL if key in KAFKA_ONLY_KEYS else 1
    if for_topic and value == setting.kafka_only_value:
        return KAFKA_LEVEL
    return setting.later_values.get(value.strip(), setting.feature_level)


def is_storable(key: str, level: int, *, for_topic: bool = True) -> bool:
    """Return whether some value of a known key can be stored at a feature level."""
    if key in TOPIC_CONFIG_KEYS and key not in RECORD_SETTINGS:
        return TOPIC_CONFIG_KEYS[key].feature_level <= level
    return (
        required_feature_level({key: RECORD_SETTINGS.get(key) or TIERED_DEFAULTS.get(key, "")}, for_topic=for_topic)
        <= level
    )


def split_kafka_only(
    configs: Mapping[str, str], keys: Mapping[str, KafkaOnlyKey] = KAFKA_ONLY_KEYS
) -> tuple[dict[str, str], dict[str, str]]:
    """Return the settings outside `keys` unchanged, and those in `keys` in canonical form. Raises `InvalidConfig`."""
    flyq_configs, kafka_configs = {}, {}
    for key, text in configs.items():
        kafka_key = keys.get(key)
        if kafka_key is None:
            flyq_configs[key] = text
            continue
        value = kafka_configs[key] = text.strip().lower() if kafka_key.default == "false" else text.strip()
        if value != kafka_key.default and not (kafka_key.pattern and re.fullmatch(kafka_key.pattern, value)):
            prefix = "" if kafka_key.pattern else f"only {kafka_key.default} is supported; "
            raise InvalidConfig(f"{key}={text[:100]}: {prefix}{kafka_key.error_text}")
    return flyq_configs, kafka_configs
