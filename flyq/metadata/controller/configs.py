"""Validate, normalize and compare-and-set topic configuration."""

from __future__ import annotations

from collections.abc import Mapping

from flyq.metadata.commands.commands import AlterClusterConfigs, AlterTopicConfigs
from flyq.model.errors import InvalidConfig, MetadataConflict
from flyq.model.feature_levels import KAFKA_LEVEL, TIERED_LEVEL
from flyq.model.nearest import did_you_mean
from flyq.model.settings.kafka_topic_config import (
    KAFKA_ONLY_KEYS,
    RECORD_SETTINGS,
    is_storable,
    required_feature_level,
    split_kafka_only,
)
from flyq.model.settings.tiered_config import TIERED_DEFAULTS, split_tiered
from flyq.model.settings.topic_config import SHARE_DELAY_MS, TOPIC_CONFIG_KEYS, TOPIC_ONLY_KEYS, canonical_config


def altered_configs(
    current: Mapping[str, str], command: AlterTopicConfigs | AlterClusterConfigs, resource: str, level: int
) -> dict[str, str]:
    """Return the `current` configuration with `command` applied. `resource` names the topic or cluster in messages.

    `level` is the cluster's feature level. Raises `InvalidConfig`, or `MetadataConflict` if the command's expected
    values do not match.
    """
    for key, value in (command.expected or {}).items():
        if current.get(key) != value:
            raise MetadataConflict(
                f"{key} of {resource} is now {current.get(key)!r}, expected {value!r}; read the configuration and retry"
            )
    for_topic = isinstance(command, AlterTopicConfigs)
    added = checked_configs(command.set, level, for_topic=for_topic)
    for key in command.remove:
        known = key in TOPIC_CONFIG_KEYS or (for_topic and (key in KAFKA_ONLY_KEYS or key in TIERED_DEFAULTS))
        if key not in current and not (known and is_storable(key, level, for_topic=for_topic)):
            raise InvalidConfig(f"unknown topic configuration {key[:100]!r}{did_you_mean(key, TOPIC_CONFIG_KEYS)}")
    if conflicting := sorted(set(added) & set(command.remove)):
        raise InvalidConfig(f"{conflicting[0]} cannot be set and removed by one command")
    return {key: value for key, value in current.items() if key not in command.remove} | added


def checked_configs(configs: Mapping[str, str], level: int = 1, *, for_topic: bool = True) -> dict[str, str]:
    """Validate topic settings at feature level `level`, and return them sorted and in canonical form.

    `for_topic` is false for the cluster-wide defaults. Raises `InvalidConfig`.
    """
    for key, value in configs.items():
        if not (value.isascii() and value.isprintable()):
            raise InvalidConfig(f"{key[:100]}: the value must contain only printable ASCII characters")
    configs, tiered = split_tiered(configs) if for_topic and level >= TIERED_LEVEL else (configs, {})
    native, kafka_only = split_kafka_only(configs) if for_topic and level >= KAFKA_LEVEL else (configs, {})
    # `RECORD_SETTINGS` are the compression and timestamp settings.
    native = {key: value.strip() if key in RECORD_SETTINGS else value for key, value in native.items()}
    for key, value in native.items():
        if key in TOPIC_ONLY_KEYS and not for_topic:
            raise InvalidConfig(f"{key} can be set only for a topic")
        needed = required_feature_level({key: value}, for_topic=for_topic) if key in TOPIC_CONFIG_KEYS else 1
        if needed > level:
            raise InvalidConfig(f"{key}={value[:100]} needs feature level {needed}; upgrade all brokers first")
    return dict(sorted((canonical_config(native) | kafka_only | tiered).items()))


def check_share_delay(configs: Mapping[str, str]) -> None:
    """Raise `InvalidConfig` if a topic has a delay that producers' timestamps would decide (Q14)."""
    if int(configs.get(SHARE_DELAY_MS, 0)) and configs.get("message.timestamp.type") != "LogAppendTime":
        raise InvalidConfig(f"{SHARE_DELAY_MS} needs message.timestamp.type=LogAppendTime on the same topic")
