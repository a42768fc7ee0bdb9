"""Show settings to people: values with a unit, such as `10d` for 864000000, and changed settings first."""

from __future__ import annotations

import re
from collections.abc import Mapping

from flyq.model.messages.core import ConfigValue
from flyq.model.settings.topic_config import TOPIC_CONFIG_KEYS, kafka_maximum
from flyq.model.units import exact_duration, exact_size, format_size

_ORIGIN_RANKS = {"topic": 0, "cluster": 1, "default": 3}
_OTHER_ORIGIN_RANK = 2


def changed_first(configs: Mapping[str, ConfigValue]) -> list[str]:
    """Order the keys by origin (topic, cluster, broker, default), and then by name."""
    return sorted(configs, key=lambda key: (_ORIGIN_RANKS.get(configs[key].origin, _OTHER_ORIGIN_RANK), key))


def readable_value(key: str, value: object) -> str | None:
    """Return a duration or size with a unit, or None if that would add nothing to the plain value.

    The key's name gives the kind, so this also works for settings of groups, brokers, quotas and newer versions.
    Unless the result starts with `about`, it is exact, and users can type it as the value.
    """
    words = re.split(r"[._]", key)
    is_duration = words[-1] == "ms"
    if not (is_duration or "bytes" in words) or not re.fullmatch(r"-?[0-9]{1,19}", str(value)):
        return None
    number, setting = int(str(value)), TOPIC_CONFIG_KEYS.get(key)
    if setting is not None and number == setting.unlimited:
        return "unlimited"
    if setting is not None and number == kafka_maximum(setting):
        return None  # Kafka's `Long.MAX_VALUE` selects it, and it is no round number of days
    if is_duration:
        return exact_duration(number) if number >= 1000 else None
    if number < 1024:
        return None
    return exact_size(number) or f"about {format_size(number)}"


def with_readable_value(key: str, value: object) -> str:
    """Return a value followed by its `readable_value`, such as `864000000 (10d)`."""
    readable = readable_value(key, value)
    return str(value) if readable is None else f"{value} ({readable})"
