"""Decides which of a Kafka topic's settings its copy gets. No I/O."""

from __future__ import annotations

from collections.abc import Mapping

from flyq.kafka_import.report import Omission
from flyq.kafka_import.source.configs import Setting
from flyq.model.errors import InvalidConfig
from flyq.model.limits import MAX_BATCH_BYTES
from flyq.model.settings.config_input import normalize_config
from flyq.model.settings.config_key import Kind
from flyq.model.settings.kafka_topic_config import ACCEPTED_KAFKA_KEYS, KAFKA_ONLY_KEYS, split_kafka_only
from flyq.model.settings.retention_changes import RETENTION_KEYS
from flyq.model.settings.tiered_config import TIERED_DEFAULTS, split_tiered, tiered_settings
from flyq.model.settings.topic_config import FOREVER, MAX_DURATION_MS, MAX_LIMIT, TOPIC_CONFIG_KEYS

PARTITIONER = "partitioner"
ALWAYS_COPIED = (
    *sorted(key for key in RETENTION_KEYS if TOPIC_CONFIG_KEYS[key].kafka_broker_name),
    "message.timestamp.type",
)
"""These decide which records stay. They are copied even as defaults, because Kafka reports a broker's
`log.retention.hours` as a default, and because FlyQ's defaults may differ."""
_KEPT_PREFIXES = ("flush.", "min.insync.replicas", "leader.replication.", "follower.replication.")


def translate_settings(
    topic: str, settings: Mapping[str, Setting], overrides: Mapping[str, str], *, has_store: bool = False
) -> tuple[dict[str, str], list[Omission]]:
    """Return the copy's canonical settings, and those that are left out. `has_store` describes the target.

    Raises:
        InvalidConfig: One of `ALWAYS_COPIED` is missing or unsupported, and is not overridden.
    """
    wanted: dict[str, str] = {}
    omissions = []
    if "cleanup.policy" in settings and not settings["cleanup.policy"].value.strip():  # Kafka then removes nothing
        keep_all = {"cleanup.policy": "delete", "retention.ms": str(FOREVER), "retention.bytes": str(FOREVER)}
        settings = {**settings, **{key: Setting(value) for key, value in keep_all.items()}}
    for key, (value, own) in sorted(settings.items()):
        reason = ""
        if key in overrides:
            continue
        if key.startswith(_KEPT_PREFIXES):
            reason = "FlyQ keeps its own flush and replication settings" if own else ""
        elif key == "max.message.bytes" and value.isdecimal() and int(value) > MAX_BATCH_BYTES:
            wanted[key], reason = str(MAX_BATCH_BYTES), f"lowered to FlyQ's limit of {MAX_BATCH_BYTES}"
        else:
            try:
                is_copied = has_store and key in TIERED_DEFAULTS
                wanted |= tiered_settings(split_tiered({key: value})[1]) if is_copied else _canonical(key, value)
            except InvalidConfig as error:
                if key in ALWAYS_COPIED:
                    raise InvalidConfig(f"{error.message}; choose a value with -c") from None
                reason = error.message.removeprefix(f"{key}={value}: ")
        if reason:
            omissions.append(Omission("setting", f"{topic}: {key}={value}", reason))
    wanted |= overrides
    if missing := [key for key in ALWAYS_COPIED if key not in wanted]:
        raise InvalidConfig(f"Kafka does not report {missing[0]}; choose a value with -c")
    return wanted, omissions


def tombstone_retention_ms(settings: Mapping[str, Setting]) -> int | None:
    """Return how long Kafka keeps a topic's tombstones, or None if it does not compact the topic."""
    if "compact" not in settings.get("cleanup.policy", Setting("")).value:
        return None
    value = settings.get("delete.retention.ms", Setting("")).value
    return MAX_DURATION_MS if value == str(FOREVER) else int(value) if value.isdecimal() else 0


def effective(configs: Mapping[str, str]) -> dict[str, str]:
    """Leave out the Kafka-only settings, which have no effect and which native requests cannot alter."""
    return {key: value for key, value in configs.items() if key in TOPIC_CONFIG_KEYS} | tiered_settings(configs)


def _canonical(key: str, value: str) -> dict[str, str]:
    if key in ACCEPTED_KAFKA_KEYS:
        accepted = split_kafka_only({key: value}, ACCEPTED_KAFKA_KEYS)[1]
        return accepted if key in KAFKA_ONLY_KEYS else {}
    if key not in TOPIC_CONFIG_KEYS:
        raise InvalidConfig("FlyQ has no such setting")
    if key in RETENTION_KEYS and value.removeprefix("-").isdecimal():
        setting = TOPIC_CONFIG_KEYS[key]
        maximum = MAX_DURATION_MS if setting.kind is Kind.DURATION else MAX_LIMIT
        if setting.unlimited is not None and not 0 <= int(value) <= maximum:
            value = str(setting.unlimited)
        elif key == "delete.retention.ms" and int(value) == FOREVER:  # Redpanda's value for keeping tombstones
            value = str(maximum)
        elif setting.unlimited is None and setting.kind is Kind.DURATION:
            value = str(min(int(value), maximum))
    return normalize_config({key: value})
