"""The parser of options that take a duration."""

from __future__ import annotations

from typing import Literal

from flyq.cli.common.output import note
from flyq.model.units import exact_duration, parse_duration_ms

_UNIT_NAMES = {"ms": "milliseconds", "s": "seconds"}


def option_duration_ms(
    option: str, text: str, *, default_unit: Literal["ms", "s"] = "ms", could_mean_months: bool = False
) -> int:
    """Like `parse_duration_ms`, but warn about a number without a unit, whose meaning differs between options."""
    duration_ms = parse_duration_ms(text, default_unit=default_unit, could_mean_months=could_mean_months)
    number = text.strip()
    if not any(map(str.isalpha, number)) and float(number):
        note(
            f"flyq: warning: {option} {number} has no unit, so it means {_UNIT_NAMES[default_unit]}; "
            f"write {number}ms or {number}s. It was read as {_readable(abs(duration_ms))}"
        )
    return duration_ms


def _readable(duration_ms: int) -> str:
    return f"{duration_ms / 1000:g}s" if duration_ms < 60_000 else exact_duration(duration_ms)
