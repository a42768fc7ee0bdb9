"""The parser of options that take a duration."""

from __future__ import annotations

import sys
from typing import Literal

from flyq.cli.common.output import note
from flyq.model.units import exact_duration, parse_duration_ms

_UNIT_NAMES = {"ms": "milliseconds", "s": "seconds"}
_HARMLESS = ("--timeout", "--interval")
"""A mistake in these changes no data, so they warn only on a terminal: scripts may take any output for a failure."""


def option_duration_ms(
    option: str,
    text: str,
    *,
    default_unit: Literal["ms", "s"] = "ms",
    could_mean_months: bool = False,
    shows_result: bool = True,
) -> int:
    """Like `parse_duration_ms`, but warn about a number without a unit, whose meaning differs between options."""
    duration_ms = parse_duration_ms(text, default_unit=default_unit, could_mean_months=could_mean_months)
    number = text.strip()
    may_warn = option not in _HARMLESS or sys.stderr.isatty()
    if may_warn and not any(map(str.isalpha, number)) and float(number):
        result = f". It was read as {_readable(abs(duration_ms))}" if shows_result else ""
        note(
            f"flyq: warning: {option} {number} has no unit, so it means {_UNIT_NAMES[default_unit]}; "
            f"write {number}ms or {number}s{result}"
        )
    return duration_ms


def _readable(duration_ms: int) -> str:
    return f"{duration_ms / 1000:g}s" if duration_ms < 60_000 else exact_duration(duration_ms)
