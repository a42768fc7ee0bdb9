"""Translates FlyQ's settings to Kafka's config names, config sources and config types."""

from __future__ import annotations

from collections.abc import Mapping

from flyq.kafka.tables.configs import ConfigEntry, Synonym
from flyq.metadata.image.group_configs import HEARTBEAT_MS, SESSION_MS
from flyq.metadata.image.share_configs import DEAD_LETTER_TOPIC, SHARE_DEFAULTS, SHARE_NUMBERS
from flyq.model.broker_config import BROKER_CONFIG_KEYS
from flyq.model.kafka_topic_config import ACCEPTED_KAFKA_KEYS, LONG_MAX
from flyq.model.messages.core import ConfigValue
from flyq.model.topic_config import FOREVER, MAX_DURATION_MS, MAX_FLUSH_MESSAGES, TOPIC_CONFIG_KEYS

TOPIC, BROKER, BROKER_LOGGER, CLIENT_METRICS, GROUP = 2, 4, 8, 16, 32
"""Kafka's codes for the types of config resources."""

_BROKER_NAMES = {
    "cleanup.policy": "log.cleanup.policy",
    "compression.type": "compression.type",
    "delete.retention.ms": "log.cleaner.delete.retention.ms",
    "file.delete.delay.ms": "log.segment.delete.delay.ms",
    "flush.messages": "log.flush.interval.messages",
    "flush.ms": "log.flush.interval.ms",
    "index.interval.bytes": "log.index.interval.bytes",
    "max.compaction.lag.ms": "log.cleaner.max.compaction.lag.ms",
    "max.message.bytes": "message.max.bytes",
    "message.timestamp.after.max.ms": "log.message.timestamp.after.max.ms",
    "message.timestamp.before.max.ms": "log.message.timestamp.before.max.ms",
    "message.timestamp.type": "log.message.timestamp.type",
    "min.cleanable.dirty.ratio": "log.cleaner.min.cleanable.ratio",
    "min.compaction.lag.ms": "log.cleaner.min.compaction.lag.ms",
    "min.insync.replicas": "min.insync.replicas",
    "retention.bytes": "log.retention.bytes",
    "retention.ms": "log.retention.ms",
    "segment.bytes": "log.segment.bytes",
    "segment.ms": "log.roll.ms",
}
"""For each topic setting, Kafka's name for its broker-wide default."""
KAFKA_NAMES = {
    TOPIC: {key: key for key in (*_BROKER_NAMES, *ACCEPTED_KAFKA_KEYS)},
    BROKER: _BROKER_NAMES,
    GROUP: {key: f"consumer.{key}" for key in (SESSION_MS, HEARTBEAT_MS)} | {key: key for key in SHARE_DEFAULTS},
}
"""Kafka's config names, by resource type and FlyQ key. A setting that is not listed is reported under its FlyQ key."""
FLYQ_KEYS = {kind: {name: key for key, name in names.items()} for kind, names in KAFKA_NAMES.items()}
LIST_KEYS = {"cleanup.policy", "index.secondary", "index.strategy.partitions", "validators"} | {
    key for key in ACCEPTED_KAFKA_KEYS if key.endswith(".replicas")
}

_SOURCES = {"topic": 1, "dynamic": 2, "cluster": 3, "broker": 4, "default": 5, "group": 8}
"""Kafka's config source for each origin of a value. `dynamic` is a value set at run time for one broker."""
_BOOLEAN, _STRING, _INT, _LONG, _DOUBLE, _LIST = 1, 2, 3, 5, 6, 7
_TYPES = {"min.cleanable.dirty.ratio": _DOUBLE, SESSION_MS: _INT, HEARTBEAT_MS: _INT} | dict.fromkeys(LIST_KEYS, _LIST)
_TYPES |= {"group.min.session.timeout.ms": _INT, "group.max.session.timeout.ms": _INT}
_TYPES |= dict.fromkeys(SHARE_NUMBERS, _INT) | {DEAD_LETTER_TOPIC: _STRING}
_LONG_SUFFIXES = (*BROKER_CONFIG_KEYS, ".ms", ".messages", "lag.bytes", "retention.bytes", "unflushed.bytes")
_UNLIMITED_VALUES = {"max.compaction.lag.ms": FOREVER, "flush.messages": MAX_FLUSH_MESSAGES}
"""FlyQ's values for "no limit", which Kafka writes as `LONG_MAX`."""
_KAFKA_DEFAULTS = {key: ConfigValue(kafka_key.default, "default") for key, kafka_key in ACCEPTED_KAFKA_KEYS.items()}
"""The defaults of Kafka's topic settings that FlyQ accepts but that have no effect."""


def config_entries(
    resource_type: int, configs: Mapping[str, ConfigValue], *, synonyms: bool = False, documentation: bool = False
) -> list[ConfigEntry]:
    """Translate a resource's settings. A setting's synonyms list only the value in effect, not the overridden ones."""
    entries = []
    for key, config in ({**_KAFKA_DEFAULTS, **configs} if resource_type == TOPIC else configs).items():
        name, source = KAFKA_NAMES[resource_type].get(key, key), _SOURCES[config.origin]
        unlimited = _UNLIMITED_VALUES.get(key, MAX_DURATION_MS if key.endswith(".ms") else LONG_MAX)
        value = LONG_MAX if config.value == str(unlimited) else config.value
        entry = ConfigEntry(name, value, config_source=source, config_type=_type(key, value))
        if synonyms:
            entry.synonyms = [
                Synonym(name if config.origin == "topic" else _BROKER_NAMES.get(key, name), value, source)
            ]
        if documentation and key in TOPIC_CONFIG_KEYS:
            entry.documentation = TOPIC_CONFIG_KEYS[key].meaning
        entries.append(entry)
    return entries


def _type(key: str, value: str) -> int:
    if key in _TYPES:
        return _TYPES[key]
    if value.lstrip("-").isdecimal():
        return _LONG if key.endswith(_LONG_SUFFIXES) else _INT
    return _BOOLEAN if value in ("true", "false") else _STRING
