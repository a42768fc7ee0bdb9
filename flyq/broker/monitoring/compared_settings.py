"""A running broker's values of the settings that should be equal on all brokers. No I/O."""

from __future__ import annotations

from collections.abc import Mapping

from flyq.broker.retention_defaults import RetentionDefaults
from flyq.broker.settings import BrokerSettings
from flyq.model.config_key import Scope
from flyq.model.messages.broker import SettingInfo
from flyq.model.topic_config import TOPIC_CONFIG_KEYS, effective_values, field_name


def settings_in_effect(
    settings: BrokerSettings, defaults: RetentionDefaults, cluster_defaults: Mapping[str, str]
) -> dict[str, SettingInfo]:
    """Return the settings by `section.key`, without the `log` settings that the cluster's defaults override."""
    configured = effective_values(settings.topic_defaults)
    found = {
        f"log.{field_name(key)}": SettingInfo(value, inherited=value != configured[key])
        for key, value in effective_values(defaults.values).items()
        if TOPIC_CONFIG_KEYS[key].scope is Scope.BROKER and key not in cluster_defaults
    }
    found |= {key: SettingInfo(value) for key, value in settings.compared_settings.items()}
    offsets_ms = defaults.offsets_retention_ms
    found["limits.offsets_retention_ms"] = SettingInfo(str(offsets_ms), offsets_ms != settings.offsets_retention_ms)
    return found
