"""Validate, normalize and compare-and-set topic configuration."""

from __future__ import annotations

from collections.abc import Mapping

from flyq.metadata.commands.commands import AlterClusterConfigs, AlterTopicConfigs
from flyq.model.errors import InvalidConfig, MetadataConflict
from flyq.model.kafka_topic_config import KAFKA_ONLY_KEYS, split_kafka_only
from flyq.model.nearest import did_you_mean
from flyq.model.topic_config import TOPIC_CONFIG_KEYS, canonical_config


def altered_configs(
    present: Mapping[str, str], command: AlterTopicConfigs | AlterClusterConfigs, whose: str, kafka_keys: bool = False
) -> dict[str, str]:
    """What `command` makes of `present`. Raises `InvalidConfig`, or `MetadataConflict` when it expected others."""
    for key, value in (command.expected or {}).items():
        if present.get(key) != value:
            raise MetadataConflict(f"{key} of {whose} is {present.get(key)!r} now, not {value!r}; read it again")
    added = checked_configs(command.set, kafka_keys)
    for key in command.remove:
        if key not in present and key not in TOPIC_CONFIG_KEYS and not (kafka_keys and key in KAFKA_ONLY_KEYS):
            raise InvalidConfig(f"unknown topic configuration {key[:100]!r}{did_you_mean(key, TOPIC_CONFIG_KEYS)}")
    if both := sorted(set(added) & set(command.remove)):
        raise InvalidConfig(f"{both[0]} cannot be set and removed by one command")
    return {key: value for key, value in present.items() if key not in command.remove} | added


def checked_configs(configs: Mapping[str, str], kafka_keys: bool = False) -> dict[str, str]:
    """Canonical and sorted. `kafka_keys` also accepts Kafka-only keys. Raises `InvalidConfig`."""
    for key, value in configs.items():
        if not (value.isascii() and value.isprintable()):
            raise InvalidConfig(f"{key[:100]}: the value must contain only printable ASCII characters")
    own, kafka_only = split_kafka_only(configs) if kafka_keys else (configs, {})
    return dict(sorted((canonical_config(own) | kafka_only).items()))
