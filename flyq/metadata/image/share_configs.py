"""The settings of share groups, under Kafka's names. They need feature level 9."""

from __future__ import annotations

import re
from collections.abc import Mapping
from types import MappingProxyType

from flyq.model.errors import InvalidConfig
from flyq.model.limits import MAX_UNFINISHED_RECORDS

OFFSET_RESET = "share.auto.offset.reset"
ISOLATION = "share.isolation.level"
LOCK_MS = "share.record.lock.duration.ms"
DELIVERY_LIMIT = "share.delivery.count.limit"
MAX_LOCKS = "share.partition.max.record.locks"
RENEWALS = "share.renew.acknowledge.enable"
SHARE_SESSION_MS = "share.session.timeout.ms"
SHARE_HEARTBEAT_MS = "share.heartbeat.interval.ms"
DEAD_LETTER_TOPIC = "errors.deadletterqueue.topic.name"
DEAD_LETTER_COPY = "errors.deadletterqueue.copy.record.enable"

SHARE_NUMBERS: Mapping[str, tuple[int, int, int]] = MappingProxyType(
    {
        LOCK_MS: (30_000, 1_000, 3_600_000),
        DELIVERY_LIMIT: (5, 2, 25),
        MAX_LOCKS: (2_000, 1, MAX_UNFINISHED_RECORDS),
        SHARE_SESSION_MS: (45_000, 1_000, 1_800_000),
        SHARE_HEARTBEAT_MS: (5_000, 100, 60_000),
    }
)
"""Key -> (default, minimum, maximum)."""

_DURATION = (
    r"by_duration:p(?=.)(?:([0-9]{1,9})d)?"
    r"(?:t(?=.)(?:([0-9]{1,9})h)?(?:([0-9]{1,9})m)?(?:([0-9]{1,9}(?:\.[0-9]{1,9})?)s)?)?"
)
_TEXTS = {  # key -> (default, pattern for the lowercase value, description)
    OFFSET_RESET: ("latest", f"earliest|latest|{_DURATION}", "earliest, latest or a duration such as by_duration:PT1H"),
    ISOLATION: ("read_uncommitted", "read_(un)?committed", "read_committed or read_uncommitted"),
    RENEWALS: ("true", "true|false", "true or false"),
    DEAD_LETTER_TOPIC: ("", r"(?!__|\.\.?\Z)[a-z0-9._-]{0,249}", "a topic name that does not start with __"),
    DEAD_LETTER_COPY: ("false", "true|false", "true or false"),
}
SHARE_DEFAULTS: Mapping[str, str] = MappingProxyType(
    {key: str(spec[0]) for key, spec in (*SHARE_NUMBERS.items(), *_TEXTS.items())}
)
"""Kafka's defaults. Native workers differ in two: they start at the log start, and read only committed records."""


def checked_share_text(key: str, value: str) -> str:
    """Return the canonical value of a setting that is not a number. Raises `InvalidConfig`."""
    _, pattern, description = _TEXTS[key]
    text = value.strip()
    if not text.isascii() or not re.fullmatch(pattern, text.lower()):
        raise InvalidConfig(f"{key} must be {description}, not {value[:100]!r}")
    return text if key == DEAD_LETTER_TOPIC or ":" in text else text.lower()


def reset_duration_ms(offset_reset: str) -> int | None:
    """Return the duration in a value of `OFFSET_RESET`, or None for `earliest` and `latest`."""
    if (match := re.fullmatch(_DURATION, offset_reset.lower())) is None:
        return None
    units = (86_400_000, 3_600_000, 60_000, 1_000)
    return round(sum(float(number or 0) * unit for number, unit in zip(match.groups(), units, strict=True)))
