"""Adjusts values of topic settings that Kafka 4.4 accepts and FlyQ cannot store. No I/O.

An adjustment never makes a topic delete records sooner, acknowledge them with fewer replicas, or admit or upload
records that the requested value refuses. A value without such an adjustment stays as it is, and validation refuses it.
"""

from __future__ import annotations

import re
from typing import NamedTuple

from flyq.model.limits import MAX_CONFIG_VALUE, MAX_DECOMPRESSED_BYTES
from flyq.model.settings.broker_config import FOLLOWER_REPLICAS, LEADER_REPLICAS
from flyq.model.settings.config_key import ConfigKey, Kind, NumberParser
from flyq.model.settings.kafka_topic_config import ACCEPTED_KAFKA_KEYS, LONG_MAX
from flyq.model.settings.tiered_config import DELETE_ON_DISABLE, TIERED_DEFAULTS
from flyq.model.settings.topic_config import FOREVER, TOPIC_CONFIG_KEYS

_INTS = range(-(2**31), 2**31)
_LONGS = range(-(2**63), 2**63)
_NUMBER = re.compile(r"[+-]?[0-9]{1,19}")
_RAISED_FROM_ZERO = ("flush.ms", "index.interval.bytes")
"""Kafka's minimum is 0. `max.message.bytes` has that minimum too, but raising it would admit more records."""
_NEVER_LOWERED = ("min.insync.replicas",)
_TIERED_STORAGE_MINIMUMS = {
    "local.retention.bytes": -2,
    "local.retention.ms": -2,
    "remote.copy.lag.bytes": -1,
    "remote.copy.lag.ms": -1,
}


class Adjusted(NamedTuple):
    """The value to use. If it means something else than the requested one, `warning` follows the setting's name."""

    value: str
    warning: str | None = None


def adjust_setting(key: str, text: str, *, for_topic: bool = True) -> Adjusted:
    """Return the nearest value that FlyQ supports. `for_topic` is false for the default of a broker or the cluster."""
    value = text.strip()
    if key in (LEADER_REPLICAS, FOLLOWER_REPLICAS):
        if len(text) > MAX_CONFIG_VALUE and re.fullmatch(r"[0-9:, ]+", text):
            return Adjusted("*", f"has over {MAX_CONFIG_VALUE} characters, and is stored as *")
    elif key == DELETE_ON_DISABLE and value.lower() == "true":
        return Adjusted(ACCEPTED_KAFKA_KEYS[key].default, _why_ignored(key))
    elif _NUMBER.fullmatch(value):
        if key in TOPIC_CONFIG_KEYS:
            return _adjust_number(key, TOPIC_CONFIG_KEYS[key], int(value), for_topic) or Adjusted(text)
        if key in ACCEPTED_KAFKA_KEYS:
            return _adjust_kafka_only(key, int(value))
    return Adjusted(text)


def _adjust_number(key: str, setting: ConfigKey, number: int, for_topic: bool) -> Adjusted | None:
    parser = setting.parse
    if not isinstance(parser, NumberParser) or not _fits(setting.kind, number):
        return None
    if number < 0:
        # Kafka limits only a topic's retention.ms to -1. Otherwise every negative retention means no limit.
        is_unlimited = key == "retention.bytes" or (key == "retention.ms" and not for_topic)
        return Adjusted(str(FOREVER)) if is_unlimited else None
    unit = " bytes" if setting.kind.is_size else " ms" if setting.kind is Kind.DURATION else ""
    if number < parser.low and key in _RAISED_FROM_ZERO:
        return Adjusted(str(parser.low), f"is raised to FlyQ's minimum of {parser.low}{unit}")
    # `LONG_MAX` is the usual way to write "no limit", and `rewrite_value` converts it.
    if number <= parser.high or key in _NEVER_LOWERED or str(number) == LONG_MAX:
        return None
    if setting.unlimited is not None:
        return Adjusted(str(setting.unlimited), "is beyond FlyQ's range, and means no limit")
    return Adjusted(str(parser.high), f"is lowered to FlyQ's limit of {parser.high}{unit}")


def _adjust_kafka_only(key: str, number: int) -> Adjusted:
    setting = ACCEPTED_KAFKA_KEYS[key]
    if str(number) != setting.default and _fits(setting.kind, number):
        # Without tiered storage, these have no effect in Kafka either.
        if key in _TIERED_STORAGE_MINIMUMS and number >= _TIERED_STORAGE_MINIMUMS[key]:
            return Adjusted(setting.default, _why_ignored(key))
        if key == "max.decompressed.message.bytes" and number >= MAX_DECOMPRESSED_BYTES:
            return Adjusted(setting.default, f"is ignored, because FlyQ's limit is {MAX_DECOMPRESSED_BYTES} bytes")
    return Adjusted(str(number))


def _why_ignored(key: str) -> str:
    if key in TIERED_DEFAULTS:
        return "is ignored, because this broker has no tiered storage"
    return "is ignored, because FlyQ's tiered storage has no such setting"


def _fits(kind: Kind, number: int) -> bool:
    return number in (_INTS if kind in (Kind.INT, Kind.INT_SIZE) else _LONGS)
