"""Broker settings for tests."""

from __future__ import annotations

from collections.abc import Mapping

from flyq.app.config import parse_value
from flyq.model.errors import ConfigError

_DEFAULTS = {"storage.reserve_bytes": 0}


def broker_settings(settings: Mapping[str, object] | None) -> dict[str, object]:
    """Validate a test's settings and add the defaults. Raises `ConfigError`."""
    if not isinstance(settings, Mapping | None):
        raise ConfigError(f'settings must be a mapping such as {{"kafka.num_partitions": 3}}, not {settings!r}')
    merged = {**_DEFAULTS, **(settings or {})}
    for key, value in merged.items():
        parse_value("settings", str(key), value)
    return merged


def as_environment(settings: Mapping[str, object]) -> dict[str, str]:
    """Convert settings to `FLYQ_SECTION__KEY` variables."""
    return {
        "FLYQ_" + key.upper().replace(".", "__"): ",".join(value) if isinstance(value, list | tuple) else str(value)
        for key, value in settings.items()
    }
