"""Parse timestamps in user input."""

from __future__ import annotations

import re
from datetime import UTC, datetime

from flyq.model.errors import ConfigError, UsageError
from flyq.model.units import parse_duration_ms

_MAX_TIME_MS = 253_402_300_799_999  # the last millisecond of the year 9999, the latest time that ISO 8601 can express
_YEAR_MS = 365 * 86_400_000
_MAX_LENGTH = 100

EXAMPLES = "2024-05-01T12:00, 1714564800000 (ms), 1h (an hour ago), now"


def parse_time_ms(text: str, now_ms: int) -> int:
    """Parse a point in time.

    Args:
        text: An ISO 8601 time (UTC unless it has an offset), a Unix time, a duration (that long ago), or `now`.
        now_ms: The current time.

    Returns:
        Milliseconds since 1970.

    Raises:
        UsageError: The text is not a time, or is ambiguous.
    """
    text = text.strip()
    if len(text) > _MAX_LENGTH or text.startswith("+"):
        raise _not_a_time(text)
    if text.lower() == "now":
        return now_ms
    if re.fullmatch(r"[0-9]{9,}|[0-9]{10}\.[0-9]{1,9}", text):
        return _from_number(text, now_ms)
    if re.match(r"[0-9]{1,2}([-/.])[0-9]{1,2}\1[0-9]{2}", text):
        raise UsageError(f"{text!r} is ambiguous: the order of day and month varies by country; write YYYY-MM-DD")
    if not text[-1:].isalpha() or re.match(r"[0-9]{4}[-/]|[0-9]{8}T", text) or text.endswith("Z"):
        return _from_date(text)
    try:
        # `could_mean_months` rejects `6M`, which could mean months or minutes.
        return max(0, now_ms - abs(parse_duration_ms(text.removesuffix(" ago"), could_mean_months=True)))
    except ConfigError as error:
        raise (UsageError(error.message) if text.lstrip("-P")[:1].isdigit() else _not_a_time(text)) from None


def _from_number(text: str, now_ms: int) -> int:
    """Parse a Unix time, or YYYYMMDDhhmmss.

    The number of digits decides the unit of a Unix time. In any unit but milliseconds, the time must be at most a year
    after `now_ms`.
    """
    digits, _, fraction = text.partition(".")
    length = len(digits)
    if length in (12, 14) and digits.startswith(("19", "20")):
        date = f"{digits[:8]}T{digits[8:]}"
        if length == 14:
            return _from_date(date)
        raise UsageError(
            f"{text!r} is ambiguous: it can be a date or milliseconds since 1970; for the date write {date}"
        )
    if length in (9, 11, 12, 13) or digits.startswith("0"):
        return min(int(digits), _MAX_TIME_MS)
    # Users write these large numbers to mean "no limit".
    if length > 13 and (set(digits) == {"9"} or int(digits) in (_MAX_TIME_MS, 2**63 - 1)):
        return _MAX_TIME_MS
    if length in (10, 16, 19) and (ms := int((digits + fraction).ljust(13, "0")[:13])) <= now_ms + _YEAR_MS:
        return ms
    raise UsageError(
        f"{text!r} is ambiguous: it is not a recent Unix time in seconds, milliseconds, microseconds or nanoseconds; "
        f"check the number of digits, or write for example {EXAMPLES}"
    )


def _from_date(text: str) -> int:
    iso = re.sub(r"\A([0-9]{4})/([0-9]{2})/", r"\1-\2-", text.upper())
    iso = re.sub(r" ?(UTC|GMT|Z)\Z", "+00:00", iso)
    iso = re.sub(r" (?=[+-][0-9:]+\Z)", "", iso)
    # fromisoformat accepts any character between date and time, so it would read a UTC offset or a second date as the
    # time of day. Insert midnight before such an offset, and reject a second date.
    iso = re.sub(r"\A([0-9]{4}-?[0-9]{2}-?[0-9]{2})\+", r"\1T00:00+", iso)
    if re.match(r"[0-9]{9}|[0-9-]{8,10}:[0-9]{8}", iso):
        raise _not_a_time(text)
    try:
        moment = datetime.fromisoformat(iso)
    except ValueError:
        if re.search(r"[0-9] ?[A-Z]{2,5}\Z", iso):
            raise UsageError(
                f"{text!r} is not a time; use the 24-hour clock, and UTC or an offset such as +02:00"
            ) from None
        raise _not_a_time(text) from None
    if moment.tzinfo is None:
        moment = moment.replace(tzinfo=UTC)
    return max(0, round(moment.timestamp() * 1000))


def format_time_ms(ms: int) -> str:
    """Format a time like `2024-05-01T12:00:00.000Z`, or as `-` if it is negative or too large."""
    if not 0 <= ms <= _MAX_TIME_MS:
        return "-"
    return datetime.fromtimestamp(ms / 1000, UTC).strftime("%Y-%m-%dT%H:%M:%S.") + f"{ms % 1000:03d}Z"


def _not_a_time(text: str) -> UsageError:
    return UsageError(f"{text[:_MAX_LENGTH]!r} is not a time; write for example {EXAMPLES}")
