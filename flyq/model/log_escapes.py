"""Escapes the characters with which data in a message could forge or reorder the text of a log. No I/O."""

from __future__ import annotations

import re

_UNSAFE = r"\x00-\x08\x0b-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069"
"""Control characters except newline and tab, line separators, and bidirectional controls."""
_IN_LINES = re.compile(f"[{_UNSAFE}]")
_IN_ONE_LINE = re.compile(rf"[\t\n{_UNSAFE}]")


def escape_controls(text: str, *, keeps_lines: bool) -> str:
    """Escape as Python does. With `keeps_lines`, newlines and tabs stay."""
    return (_IN_LINES if keeps_lines else _IN_ONE_LINE).sub(_escape, text)


def _escape(match: re.Match[str]) -> str:
    code = ord(match[0])
    return f"\\x{code:02x}" if code <= 0xFF else f"\\u{code:04x}"
