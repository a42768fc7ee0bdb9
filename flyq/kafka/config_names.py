"""Translates FlyQ's settings to Kafka's config names, config sources and config types."""

from __future__ import annotations

from collections.abc import Mapping

from flyq.kafka.tables.configs import ConfigEntry, Synonym
from flyq.metadata.image.group_configs import ASSIGNOR, HEARTBEAT_MS, SESSION_MS
from flyq.metadata.image.share_configs import DEAD_LETTER_TOPIC, SHARE_DEFAULTS, SHARE_NUMBERS
from flyq.model.messages.core import ConfigValue
from flyq.model.settings.broker_config import BROKER_CONFIG_KEYS
from flyq.model.settings.config_key import Kind
from flyq.model.settings.kafka_topic_config import ACCEPTED_KAFKA_KEYS, LONG_MAX
from flyq.model.settings.topic_config import MAX_DURATION_MS, TOPIC_CONFIG_KEYS, kafka_maximum

TOPIC, BROKER, BROKER_LOGGER, CLIENT_METRICS, GROUP = 2, 4, 8, 16, 32
"""Kafka's codes for the types of config resources."""

_BROKER_NAMES = {
    key: setting.kafka_broker_name for key, setting in sorted(TOPIC_CONFIG_KEYS.items()) if setting.kafka_broker_name
}
"""For each topic setting, Kafka's name for its broker-wide default."""
KAFKA_NAMES = {
    TOPIC: {key: key for key in (*_BROKER_NAMES, *ACCEPTED_KAFKA_KEYS)},
    BROKER: _BROKER_NAMES,
    GROUP: {key: f"consumer.{key}" for key in (SESSION_MS, HEARTBEAT_MS)} | {key: key for key in SHARE_DEFAULTS},
}
"""Kafka's config names, by resource type and FlyQ key. A setting that is not listed is reported under its FlyQ key."""
FLYQ_KEYS = {kind: {name: key for key, name in names.items()} for kind, names in KAFKA_NAMES.items()}
_KINDS = {key: setting.kind for key, setting in TOPIC_CONFIG_KEYS.items()}
_KINDS |= {key: kafka_key.kind for key, kafka_key in ACCEPTED_KAFKA_KEYS.items()}
LIST_KEYS = {key for key, kind in _KINDS.items() if kind is Kind.LIST}

_SOURCES = {"topic": 1, "dynamic": 2, "cluster": 3, "broker": 4, "default": 5, "group": 8}
"""Kafka's config source for each origin of a value. `dynamic` is a value set at run time for one broker."""
_BOOLEAN, _STRING, _INT, _LONG, _DOUBLE, _LIST = 1, 2, 3, 5, 6, 7
_TYPE_OF_KIND = {
    Kind.DURATION: _LONG,
    Kind.INT_SIZE: _INT,
    Kind.LONG_SIZE: _LONG,
    Kind.INT: _INT,
    Kind.LONG: _LONG,
    Kind.RATIO: _DOUBLE,
    Kind.BOOLEAN: _BOOLEAN,
    Kind.TEXT: _STRING,
    Kind.LIST: _LIST,
}
_INT_TIMEOUTS = ("group.min.session.timeout.ms", "group.max.session.timeout.ms", "transaction.max.timeout.ms")
_TYPES = {
    **{key: _TYPE_OF_KIND[kind] for key, kind in _KINDS.items()},
    **dict.fromkeys((SESSION_MS, HEARTBEAT_MS, *SHARE_NUMBERS, *_INT_TIMEOUTS), _INT),
    **dict.fromkeys(BROKER_CONFIG_KEYS, _LONG),
    **dict.fromkeys((ASSIGNOR, DEAD_LETTER_TOPIC), _STRING),
}
"""Kafka's type for every topic setting, and for the group and broker settings whose value does not show their type."""
_KAFKA_DEFAULTS = {key: ConfigValue(kafka_key.default, "default") for key, kafka_key in ACCEPTED_KAFKA_KEYS.items()}
"""The defaults of Kafka's topic settings that FlyQ accepts but that have no effect."""


def config_entries(
    resource_type: int, configs: Mapping[str, ConfigValue], *, synonyms: bool = False, documentation: bool = False
) -> list[ConfigEntry]:
    """Translate a resource's settings. A setting's synonyms list only the value in effect, not the overridden ones."""
    entries = []
    for key, config in ({**_KAFKA_DEFAULTS, **configs} if resource_type == TOPIC else configs).items():
        name, source = KAFKA_NAMES[resource_type].get(key, key), _SOURCES[config.origin]
        value = LONG_MAX if _is_maximum(key, config.value) else config.value
        entry = ConfigEntry(name, value, config_source=source, config_type=_type(key, value))
        if synonyms:
            entry.synonyms = [
                Synonym(name if config.origin == "topic" else _BROKER_NAMES.get(key, name), value, source)
            ]
        if documentation and key in TOPIC_CONFIG_KEYS:
            entry.documentation = TOPIC_CONFIG_KEYS[key].meaning
        entries.append(entry)
    return entries


def _is_maximum(key: str, value: str) -> bool:
    """Whether Kafka writes a value as `LONG_MAX`."""
    if setting := TOPIC_CONFIG_KEYS.get(key):
        maximum = kafka_maximum(setting)
        return maximum is not None and value == str(maximum)
    return key.endswith(".ms") and value == str(MAX_DURATION_MS)


def _type(key: str, value: str) -> int:
    if key in _TYPES:
        return _TYPES[key]
    if value.lstrip("-").isdecimal():
        return _LONG if key.endswith(".ms") else _INT
    return _BOOLEAN if value in ("true", "false") else _STRING
