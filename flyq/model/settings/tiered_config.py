"""The topic settings of tiered storage.

They are not in `TOPIC_CONFIG_KEYS`, because a cluster without a store treats them as Kafka-only keys, which accept just
their defaults. They have no cluster or broker default. As for other settings, the state machine runs their parsers.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from flyq.model.errors import ConfigError, InvalidConfig

REMOTE_STORAGE: Final = "remote.storage.enable"
DELETE_ON_DISABLE: Final = "remote.log.delete.on.disable"
LOCAL_RETENTION_MS: Final = "local.retention.ms"
LOCAL_RETENTION_BYTES: Final = "local.retention.bytes"
AS_RETENTION: Final = -2
"""The value of a local limit that equals its `retention.*` setting."""

TIERED_DEFAULTS: Final = {
    REMOTE_STORAGE: "false",
    LOCAL_RETENTION_MS: str(AS_RETENTION),
    LOCAL_RETENTION_BYTES: str(AS_RETENTION),
    DELETE_ON_DISABLE: "false",
}
RECOVERY_WARNING: Final = (
    "if topics are tiered, the remote store can hold records that this recovery abandons. Copy the store first, "
    "because retention will remove them; `flyq admin backup restore STORE` gets them back"
)
"""It is given without looking at the metadata, which may be older than the tiering."""


def is_tiered(configs: Mapping[str, str]) -> bool:
    """Whether a topic's canonical settings enable tiered storage."""
    return configs.get(REMOTE_STORAGE) == "true"


def requested_tiering(configs: Mapping[str, str]) -> bool | None:
    """Whether a user's settings turn tiered storage on or off. None if they do neither, or the value is invalid."""
    try:
        return _flag(configs.get(REMOTE_STORAGE, "")) == "true"
    except ConfigError:
        return None


def tiered_settings(configs: Mapping[str, str]) -> dict[str, str]:
    """Return the canonical settings of tiered storage that differ from their defaults, and so need a store."""
    return {key: value for key, value in configs.items() if TIERED_DEFAULTS.get(key, value) != value}


def check_overrides(overrides: Mapping[str, str], *, has_store: bool) -> None:
    """Raise `InvalidConfig` if a user's canonical settings for a restore or import need a store that is missing."""
    if not has_store and (needing_store := tiered_settings(overrides)):
        key, value = min(needing_store.items())
        raise InvalidConfig(f"{key}={value}: there is no tiered storage unless brokers have storage.remote_url")


def split_tiered(configs: Mapping[str, str]) -> tuple[dict[str, str], dict[str, str]]:
    """Return the other settings unchanged, and those of tiered storage in canonical form. Raises `InvalidConfig`."""
    others, tiered = {}, {}
    for key, text in configs.items():
        if key not in TIERED_DEFAULTS:
            others[key] = text
            continue
        try:
            tiered[key] = _flag(text) if TIERED_DEFAULTS[key] == "false" else _limit(text)
        except ConfigError as error:
            raise InvalidConfig(f"{key}={text[:100]}: {error.message}") from None
    return others, tiered


def _flag(text: str) -> str:
    if (value := text.strip().lower()) not in ("true", "false"):
        raise ConfigError("must be true or false")
    return value


def _limit(text: str) -> str:
    value = text.strip()
    if value not in ("-1", "-2") and not (value.isascii() and value.isdecimal() and len(value) <= 19):
        raise ConfigError("must be -2 (as retention), -1 (no limit), or at least 0")
    return str(int(value))
