"""Group configuration keys, their bounds and their canonical form."""

from __future__ import annotations

import re
from collections.abc import Mapping
from types import MappingProxyType

from flyq.metadata.image.share_configs import SHARE_DEFAULTS, SHARE_NUMBERS, checked_share_text
from flyq.model.errors import InvalidConfig
from flyq.model.limits import MAX_GROUP_MEMBERS, OFFSETS_RETENTION_MS
from flyq.model.nearest import did_you_mean

ASSIGNOR = "assignor"
SESSION_MS = "session.timeout.ms"
HEARTBEAT_MS = "heartbeat.interval.ms"
RETENTION_MS = "offsets.retention.ms"
MAX_MEMBERS = "max.members"

NUMERIC_CONFIGS: Mapping[str, tuple[int, int, int]] = MappingProxyType(
    {
        SESSION_MS: (45_000, 1_000, 1_800_000),
        HEARTBEAT_MS: (3_000, 100, 60_000),
        RETENTION_MS: (OFFSETS_RETENTION_MS, 1_000, 10 * 365 * 24 * 3_600_000),
        MAX_MEMBERS: (MAX_GROUP_MEMBERS, 1, MAX_GROUP_MEMBERS),
    }
)
"""Key -> (default, minimum, maximum)."""
GROUP_CONFIG_KEYS = (ASSIGNOR, *NUMERIC_CONFIGS, *SHARE_DEFAULTS)
DEFAULT_ASSIGNOR = "sticky"

_BOUNDS = {**NUMERIC_CONFIGS, **SHARE_NUMBERS}
_NUMBER = re.compile(r"[0-9]{1,15}\Z")
_NAME = re.compile(r"[A-Za-z0-9._-]{1,100}\Z")


def check_group_key(key: str) -> None:
    """Raise `InvalidConfig` unless groups have this setting."""
    if key not in GROUP_CONFIG_KEYS:
        raise InvalidConfig(f"unknown group configuration {key[:100]!r}{did_you_mean(key, GROUP_CONFIG_KEYS)}")


def checked_group_configs(configs: Mapping[str, str]) -> dict[str, str]:
    """Validate a group configuration and return its canonical form. Raises `InvalidConfig`.

    Only the coordinator checks that the assignor exists, because brokers may have different plug-ins.
    """
    checked = {}
    for key, value in configs.items():
        if key == ASSIGNOR:
            if not _NAME.match(value):
                raise InvalidConfig(f"invalid assignor name {value[:100]!r}")
            checked[key] = value
            continue
        if key in SHARE_DEFAULTS and key not in _BOUNDS:
            checked[key] = checked_share_text(key, value)
            continue
        check_group_key(key)
        _, minimum, maximum = _BOUNDS[key]
        if not _NUMBER.match(value) or not minimum <= int(value) <= maximum:
            raise InvalidConfig(f"{key} must be a number from {minimum} to {maximum}, not {value[:100]!r}")
        checked[key] = str(int(value))
    return checked


def numeric_config(configs: Mapping[str, str], key: str) -> int:
    """Return the value of a numeric key, or its default."""
    value = configs.get(key)
    return _BOUNDS[key][0] if value is None else int(value)
