"""Durations and sizes: `7d`, `1h30m`, `PT1H`; `1GiB`, `512Mi`, `4096`.

`parse_duration_ms`, `parse_milliseconds` and `parse_size` read user input. The `parse_stored_` functions read
replicated metadata: what they accept and return must never change, or the same log would replay to different states.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

from flyq.model.errors import ConfigError

_STORED_AMOUNT = re.compile(r"\s{0,9}([+-]?[0-9]{1,24}(?:\.[0-9]{1,24})?)\s{0,9}([A-Za-z]{0,9})\s{0,9}\Z")
_STORED_DURATION_MS = {
    "ms": 1,
    "s": 1000,
    "m": 60_000,
    "min": 60_000,
    "h": 3_600_000,
    "d": 86_400_000,
    "w": 604_800_000,
}
_STORED_SIZE = {
    "": 1, "b": 1,
    "k": 1024, "kib": 1024, "kb": 1000,
    "m": 1024**2, "mib": 1024**2, "mb": 1000**2,
    "g": 1024**3, "gib": 1024**3, "gb": 1000**3,
    "t": 1024**4, "tib": 1024**4, "tb": 1000**4,
}  # fmt: skip

_DURATION_MS = _STORED_DURATION_MS | {
    word + plural: _STORED_DURATION_MS[unit]
    for word, unit in (
        ("msec", "ms"), ("milli", "ms"), ("millisecond", "ms"), ("sec", "s"), ("second", "s"), ("min", "m"),
        ("minute", "m"), ("hr", "h"), ("hour", "h"), ("day", "d"), ("week", "w"),
    )
    for plural in ("", "s")
}  # fmt: skip
_SIZE = _STORED_SIZE | {"byte": 1, "bytes": 1, "ki": 1024, "mi": 1024**2, "gi": 1024**3, "ti": 1024**4}
_DURATION_EXAMPLES = "7d, 1.5h, 30s, 250ms"
_SIZE_EXAMPLES = "1GiB, 512KiB, 4096"
_MAX_LENGTH = 100

_AMOUNT = r"([0-9]{1,24}(?:\.[0-9]{1,24})?)"
_TERM = re.compile(rf"{_AMOUNT}\s*([a-z]+)\s*")
_ISO_DURATION = re.compile(rf"p(?:{_AMOUNT}w)?(?:{_AMOUNT}d)?(?:t(?:{_AMOUNT}h)?(?:{_AMOUNT}m)?(?:{_AMOUNT}s)?)?")
_MONTHS_OR_YEARS = re.compile(r"[0-9]\s*(y|yrs?|years?|mos?|months?)\b|\Ap[0-9.]+[ym]")


def parse_duration_ms(text: str, *, could_mean_months: bool = False) -> int:
    """Parse a duration such as `90m`, `1h30m`, `7 days` or `PT1H`. Only 0 needs no unit.

    Args:
        text: What the user wrote.
        could_mean_months: True if the user could mean months. The unit `M` is then refused instead of read as minutes.

    Returns:
        Milliseconds, negative if the text has a minus sign.

    Raises:
        ConfigError: The text is not a duration, or is ambiguous.
    """
    duration_ms = parse_milliseconds(text, could_mean_months=could_mean_months)
    number = _clean(text)
    if re.fullmatch(rf"[+-]?{_AMOUNT}", number) and float(number):
        spellings = f"{number}ms, {number}s or {number}d" if could_mean_months else f"{number}ms or {number}s"
        raise ConfigError(f"{number} needs a unit, as in {spellings}")
    return duration_ms


def parse_milliseconds(text: str | int, *, could_mean_months: bool = False) -> int:
    """Like `parse_duration_ms`, for a setting whose name gives the unit of a plain number, such as `retention.ms`."""
    text = str(text)
    check_unambiguous(text, could_mean_months=could_mean_months)
    total = _sum_terms(text, _DURATION_MS, "ms", iso=True)
    if total is None:
        cause = " (months and years vary in length: use days)" if _MONTHS_OR_YEARS.search(_clean(text)) else ""
        raise ConfigError(_invalid(text, "duration", _DURATION_EXAMPLES) + cause)
    return total


def parse_size(text: str | int) -> int:
    """Parse a size in bytes. `k`, `Ki` and `KiB` are binary, `kB` is decimal. Raises `ConfigError`."""
    text = str(text)
    check_unambiguous(text)
    total = _sum_terms(text, _SIZE, "b", iso=False)
    if total is None:
        raise ConfigError(_invalid(text, "size", _SIZE_EXAMPLES))
    return total


def check_unambiguous(text: str, *, could_mean_months: bool = False) -> None:
    """Raise `ConfigError` for a duration or size that has two plausible readings.

    `1.000` could be one or a thousand. If `could_mean_months` is set, `6M` could be six minutes or six months.
    """
    text = text.strip()[:_MAX_LENGTH]
    if could_mean_months and (match := re.match(rf"[+-]?{_AMOUNT}\s*M(?![A-Za-z])", text)):
        raise ConfigError(
            f"{text!r} is ambiguous: M can mean minutes or months; write {match[1]}min, or days such as 180d"
        )
    if re.fullmatch(r"[1-9][0-9]{0,2}\.[0-9]{3}\s*(ms|b|bytes)?", text.lower()):
        raise ConfigError(f"{text!r} is ambiguous: the dot can separate thousands or decimals; write a whole number")


def _clean(text: str) -> str:
    return re.sub(r"(?<=[0-9])_(?=[0-9])", "", text.strip().lower()) if len(text) <= _MAX_LENGTH else ""


def _sum_terms(text: str, units: dict[str, int], default_unit: str, *, iso: bool) -> int | None:
    """Add up terms with descending units, as in `1h30m`, or return None if invalid. `iso` also allows `PT1H`."""
    text = _clean(text)
    sign = -1 if text.startswith("-") else 1
    text = re.sub(r"\A[+-]", "", text)
    if re.fullmatch(_AMOUNT, text):
        terms = [(text, default_unit)]
    elif iso and (match := _ISO_DURATION.fullmatch(text)):
        terms = [(amount, unit) for amount, unit in zip(match.groups(), "wdhms", strict=True) if amount]
    else:
        terms = [] if _TERM.sub("", text) else _TERM.findall(text)
    factors = [units.get(unit, 0) for _, unit in terms]
    if not terms or 0 in factors or factors != sorted(set(factors), reverse=True):
        return None
    return sign * sum(_scale(amount, units[unit]) for amount, unit in terms)


def _invalid(text: str, kind: str, examples: str) -> str:
    text = text[:_MAX_LENGTH]
    separated = re.search(r"[0-9][,'\s][0-9]|\.[0-9]+\.", text)
    cause = " (use a decimal point and no thousands separators)" if separated else ""
    return f"{text!r} is not a {kind}; write for example {examples}{cause}"


def _scale(amount: str, factor: int) -> int:
    return round(float(amount) * factor) if "." in amount else int(amount) * factor


def parse_stored_duration_ms(text: str) -> int:
    """Parse a duration in replicated metadata, where `6M` is six minutes. Raises `ConfigError`."""
    return _parse_stored(text, _STORED_DURATION_MS, "ms", "duration", _DURATION_EXAMPLES)


def parse_stored_size(text: str) -> int:
    """Parse a size in replicated metadata. Raises `ConfigError`."""
    return _parse_stored(text, _STORED_SIZE, "", "size", _SIZE_EXAMPLES)


def _parse_stored(text: str, units: dict[str, int], default_unit: str, kind: str, examples: str) -> int:
    match = _STORED_AMOUNT.match(text)
    unit = match[2].lower() or default_unit if match else None
    if match is None or unit not in units:
        raise ConfigError(f"{text!r} is not a {kind}; write for example {examples}")
    return _scale(match[1], units[unit])


def counted(number: int, noun: str) -> str:
    """Format a number with a noun whose plural ends in `s`, as in `1 record` and `2,000 records`."""
    return f"{number:,} {noun}{'' if number == 1 else 's'}"


def format_size(size: float) -> str:
    """`1536` -> `1.5 KiB`."""
    for unit in ("B", "KiB", "MiB", "GiB"):
        if abs(size) < 1024:
            return f"{size:.0f} {unit}" if unit == "B" else f"{size:.1f} {unit}"
        size /= 1024
    return f"{size:.1f} TiB"


def exact_size(size: int) -> str | None:
    """`1048576` -> `1MiB`, `5000000` -> `5MB`. Return None unless the size is under 10,000 of some unit, exactly."""
    for unit in ("TiB", "TB", "GiB", "GB", "MiB", "MB", "KiB", "kB"):
        amount, rest = divmod(size, _SIZE[unit.lower()])
        if not rest and 0 < amount < 10_000:
            return f"{amount}{unit}"
    return None


def exact_duration(ms: int) -> str:
    """`864000000` -> `10d`, `5400000` -> `1h30m`. The duration must be positive."""
    terms = []
    for unit in ("d", "h", "m", "s", "ms"):
        amount, ms = divmod(ms, _DURATION_MS[unit])
        if amount:
            terms.append(f"{amount}{unit}")
    return "".join(terms)


def short_seconds(seconds: float) -> str:
    """Format a duration with at most two units: `0.3 s`, `12 s`, `4 m 10 s`, `2 h 5 m`, `3 d 4 h`."""
    if seconds < 10:
        return f"{seconds:.1f} s" if seconds else "0 s"
    rounded = round(seconds)
    if rounded < 60:
        return f"{rounded} s"
    if rounded < 3600:
        return f"{rounded // 60} m {rounded % 60} s"
    if rounded < 86_400:
        return f"{rounded // 3600} h {rounded % 3600 // 60} m"
    return f"{rounded // 86_400} d {rounded % 86_400 // 3600} h"


def number_list(value: Sequence[int]) -> str:
    """Format numbers as `1,2,3`."""
    return ",".join(map(str, value)) or "-"
