"""Escape untrusted text in terminal output. Pipes and files receive the original bytes.

Control and bidirectional formatting characters are escaped, as in FlyQ's web dashboard. Invalid UTF-8 is also escaped,
because a terminal could read it as control characters of another encoding.
"""

from __future__ import annotations

import re
from typing import Any

import msgspec

_UNSAFE = "\x00-\x08\x0b-\x1f\x7f-\x9f\u200b\u200e\u200f\u2028-\u202e\u2060-\u2069\ufeff\udc80-\udcff"
_UNSAFE_IN_TEXT = re.compile(f"[{_UNSAFE}]")
_UNSAFE_IN_LINE = re.compile(f"[\t\n{_UNSAFE}]")


def escaped(character: str) -> str:
    """Format a character's UTF-8 bytes as `\\xNN`."""
    return "".join(f"\\x{byte:02x}" for byte in character.encode("utf-8", "surrogateescape"))


def escape_text(data: bytes) -> bytes:
    """Escape unsafe characters as `\\xNN`, keeping newlines and tabs."""
    return _escape(_UNSAFE_IN_TEXT, data)


def escape_line(data: bytes) -> bytes:
    """Escape unsafe characters, newlines and tabs as `\\xNN`."""
    return _escape(_UNSAFE_IN_LINE, data)


def _escape(unsafe: re.Pattern[str], data: bytes) -> bytes:
    return unsafe.sub(lambda match: escaped(match[0]), data.decode("utf-8", "surrogateescape")).encode()


def json_line(document: Any, *, terminal: bool) -> bytes:
    """Encode one line of JSON. On a terminal, also escape the unsafe characters that the encoder leaves as they are."""
    data = msgspec.json.encode(document)
    return (escape_json(data.decode()).encode() if terminal else data) + b"\n"


def escape_json(text: str) -> str:
    """Escape unsafe characters in JSON text as `\\uNNNN`, which does not change the decoded value."""
    return _UNSAFE_IN_TEXT.sub(lambda match: f"\\u{ord(match[0]):04x}", text)
