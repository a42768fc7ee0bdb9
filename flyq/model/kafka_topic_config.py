"""Kafka's topic configuration keys that have no effect in FlyQ.

A value is accepted if it describes what FlyQ does anyway, or is only tuning. It is stored (feature level 5) so that
tools read back what they set. The check runs in the replicated state machine, so what it accepts must not change.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import NamedTuple

from flyq.model.errors import InvalidConfig
from flyq.model.feature_levels import KAFKA_LEVEL, RECORD_SETTINGS_LEVEL

LONG_MAX = str(2**63 - 1)
"""How Kafka writes "never"."""


class KafkaKey(NamedTuple):
    """A Kafka-only key. It accepts `default` and values that match `pattern`; `rule` is the error text for others."""

    default: str
    rule: str
    pattern: str | None = None


_NUMBER = ("must be a number", r"-?[0-9]{1,19}")
_BOOLEAN = ("must be true or false", "true|false")
_REPLICAS = KafkaKey("", "must be * or a list of PARTITION:BROKER", r"\*|[0-9:, ]+")
_NO_TIERS = "FlyQ has no tiered storage"

KAFKA_ONLY_KEYS = {
    "compression.gzip.level": KafkaKey("-1", *_NUMBER),
    "compression.lz4.level": KafkaKey("9", *_NUMBER),
    "compression.zstd.level": KafkaKey("3", *_NUMBER),
    "follower.replication.throttled.replicas": _REPLICAS,
    "leader.replication.throttled.replicas": _REPLICAS,
    "local.retention.bytes": KafkaKey("-2", _NO_TIERS),
    "local.retention.ms": KafkaKey("-2", _NO_TIERS),
    "message.downconversion.enable": KafkaKey("false", *_BOOLEAN),
    "message.timestamp.difference.max.ms": KafkaKey(
        LONG_MAX, "use message.timestamp.before.max.ms and message.timestamp.after.max.ms"
    ),
    "preallocate": KafkaKey("false", *_BOOLEAN),
    "remote.storage.enable": KafkaKey("false", _NO_TIERS),
    "segment.index.bytes": KafkaKey("10485760", *_NUMBER),
    "segment.jitter.ms": KafkaKey("0", *_NUMBER),
    "unclean.leader.election.enable": KafkaKey(
        "false", "use flyq admin partitions recover to elect a replica that is not in sync"
    ),
}

RECORD_SETTINGS = {
    "compression.type": "producer",
    "message.timestamp.after.max.ms": LONG_MAX,
    "message.timestamp.before.max.ms": LONG_MAX,
    "message.timestamp.type": "CreateTime",
}
"""Keys that take effect from feature level 6. At level 5 they are Kafka-only keys that accept just these defaults."""


def needed_level(configs: Mapping[str, str], *, of_topic: bool = True) -> int:
    """Return the feature level needed to store canonical `configs`. `of_topic` is false for cluster-wide defaults."""
    level = 1
    for key, value in configs.items():
        if key in RECORD_SETTINGS and not (of_topic and value == RECORD_SETTINGS[key]):
            return RECORD_SETTINGS_LEVEL
        if key in RECORD_SETTINGS or key in KAFKA_ONLY_KEYS:
            level = KAFKA_LEVEL
    return level


def is_storable(key: str, level: int, *, of_topic: bool = True) -> bool:
    """Return whether some value of a known key can be stored at a feature level."""
    return needed_level({key: RECORD_SETTINGS.get(key, "")}, of_topic=of_topic) <= level


def split_kafka_only(configs: Mapping[str, str]) -> tuple[dict[str, str], dict[str, str]]:
    """Return FlyQ's own settings unchanged, and the Kafka-only ones in canonical form. Raises `InvalidConfig`."""
    own, kafka = {}, {}
    for key, text in configs.items():
        known = KAFKA_ONLY_KEYS.get(key)
        if known is None:
            own[key] = text
            continue
        value = kafka[key] = text.strip().lower() if known.default == "false" else text.strip()
        if value != known.default and not (known.pattern and re.fullmatch(known.pattern, value)):
            only = "" if known.pattern else f"only {known.default} is supported; "
            raise InvalidConfig(f"{key}={text[:100]}: {only}{known.rule}")
    return own, kafka
