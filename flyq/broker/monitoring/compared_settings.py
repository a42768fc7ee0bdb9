"""A running broker's values of the settings that should be equal on all brokers. No I/O."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping

from flyq.broker.retention_defaults import RetentionDefaults
from flyq.broker.settings import BrokerSettings
from flyq.model.messages.broker import SettingInfo
from flyq.model.settings.config_key import Scope
from flyq.model.settings.topic_config import TOPIC_CONFIG_KEYS, effective_values, field_name

_OFFSETS_RETENTION = "limits.offsets_retention_ms"


def settings_in_effect(
    settings: BrokerSettings, defaults: RetentionDefaults, cluster_defaults: Mapping[str, str], *, with_values: bool
) -> dict[str, SettingInfo]:
    """Return the settings by `section.key`, without the `log` settings that the cluster's defaults override."""
    configured = _log_settings(settings.topic_defaults, cluster_defaults) | dict(settings.compared_settings)
    configured[_OFFSETS_RETENTION] = str(settings.offsets_retention_ms)
    in_effect = configured | _log_settings(defaults.values, cluster_defaults)
    in_effect[_OFFSETS_RETENTION] = str(defaults.offsets_retention_ms)
    return {
        key: SettingInfo(digest(value), value if with_values else None, inherited=value != configured[key])
        for key, value in in_effect.items()
    }


def digest(value: str) -> str:
    """Digests are compared across releases, so their encoding must not change."""
    return hashlib.sha256(value.encode(errors="backslashreplace")).hexdigest()[:16]


def _log_settings(topic_defaults: Mapping[str, str], cluster_defaults: Mapping[str, str]) -> dict[str, str]:
    return {
        f"log.{field_name(key)}": value
        for key, value in effective_values(topic_defaults).items()
        if TOPIC_CONFIG_KEYS[key].scope is Scope.BROKER and key not in cluster_defaults
    }
