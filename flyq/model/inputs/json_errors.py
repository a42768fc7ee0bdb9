"""Explains the JSON errors whose cause the parser's message does not name."""

from __future__ import annotations

import re

_BYTE = re.compile(r"\(byte (\d+)\)")
_STRING_OR_NON_FINITE = re.compile(rb'"(?>[^"\\]++|\\.)*+"?|(?<![\w.])(-?(?:NaN|Infinity))(?!\w)', re.DOTALL)
_MAX_OFFSET_ERROR = len("-Infinity")


def non_finite_number(data: bytes | bytearray | memoryview, error: Exception) -> str | None:
    """Return a message if decoding failed at `NaN` or `Infinity`, which Python's `json.dumps` and pandas can write."""
    if (at := _BYTE.search(str(error))) is None:
        return None
    for found in _STRING_OR_NON_FINITE.finditer(data):
        if found.start() > int(at[1]) + _MAX_OFFSET_ERROR:
            break
        if found[1]:
            return f"has {found[1].decode()}, which is not valid JSON; write null or a string in its place"
    return None
