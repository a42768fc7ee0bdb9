"""Compares keys, headers and values with text that a person has typed.

JSON encoders may write any character as an escape, and `json.dumps` does so for all but ASCII. A field therefore
matches both as it is stored and with such escapes decoded, which is how the dashboard shows it.
"""

from __future__ import annotations

import codecs
import json
import re
import unicodedata

from flyq.host.filesystem import Buffer
from flyq.model.limits import KIB, MIB

_CODE = rb"(?:[\\/]|u(?:[dD][89abAB]HH\\u[dD][c-fC-F]HH|HHHH))".replace(b"H", b"[0-9a-fA-F]")
_ESCAPE = re.compile(rb"\\%b" % _CODE)
_ESCAPES = re.compile(rb"\\%b(?:\\%b){0,999}" % (_CODE, _CODE))
_INVISIBLE_CATEGORIES = ("Cc", "Cf", "Cs", "Zl", "Zp")
_JOINERS = "\u200c\u200d"
"""These are invisible, but emoji and Persian words need them."""
_JSON_START = re.compile(rb'\s*[\[{"]')
_STRING = re.compile(rb'"(?>[^"\\]|\\["\\/bfnrt]|\\u[0-9a-fA-F]{4})*+(?:"|(?:\\u?[0-9a-fA-F]*)?\Z)')
_NOT_JSON = re.compile(
    rb"[^\s\w\[\]{},:.+-]"  # a foreign character
    rb"|\b(?!true\b|false\b|null\b|NaN\b|Infinity\b)[A-Za-z_]\w*\W"  # a word
    rb"|[\w\]}]\s*[\[{]|[\]}]\s*\w|\w\s+\w"  # two values without a separator
)
_EXAMINED_BYTES = 4 * KIB
_CONTROL_CHARACTERS = bytes([*range(9), *range(14, 32)])
_NEVER_ESCAPED = re.compile(rb"[\w .,:-]*")
"""No common encoder escapes these characters, so a search for an id need not decode anything."""
_MAX_EXPANSION = 6
"""An escape has at most this many times the bytes of its character."""


def readable(field: bytes) -> bytes:
    """Decode the unnecessary escapes of a field that starts like JSON. Return any other field unchanged."""
    return _unescape(field) if b"\\" in field and starts_like_json(field) else field


def starts_like_json(field: Buffer) -> bool:
    """Return whether a field begins with JSON, which may be truncated. `bytes.js` has the same rule."""
    start = bytes(field[:_EXAMINED_BYTES])
    return _JSON_START.match(start) is not None and _NOT_JSON.search(_STRING.sub(b" 0 ", start)) is None


def is_binary(field: Buffer) -> bool:
    """Return whether the dashboard shows a field in hexadecimal. `bytes.js` has the same rule."""
    start = bytes(field[:MIB])
    try:
        text, _ = codecs.utf_8_decode(start, "strict", len(field) <= MIB)
    except UnicodeDecodeError:
        return True
    return len(start) - len(start.translate(None, _CONTROL_CHARACTERS)) > len(text) / 8


def field_equals(field: bytes | None, wanted: bytes) -> bool:
    """Return whether a key or a header's value is `wanted`."""
    if field == wanted:
        return True
    return field is not None and len(wanted) < len(field) <= _MAX_EXPANSION * len(wanted) and readable(field) == wanted


def contains(field: Buffer, wanted: bytes) -> bool:
    """Return whether `wanted` occurs in a field. About one MiB is copied at a time."""
    if len(field) <= MIB:
        return _occurs(bytes(field), wanted)
    size = MIB + _MAX_EXPANSION * len(wanted)
    return any(_occurs(bytes(field[start : start + size]), wanted) for start in range(0, len(field), MIB))


def is_literal(wanted: bytes) -> bool:
    """Return whether a field can match `wanted` only if it is stored with exactly these bytes."""
    return _NEVER_ESCAPED.fullmatch(wanted) is not None


def _occurs(data: bytes, wanted: bytes) -> bool:
    return wanted in data or (b"\\" in data and not is_literal(wanted) and wanted in _unescape(data))


def _unescape(data: bytes) -> bytes:
    """Decode all escapes but those of quotes, backslashes and invisible characters, like `bytes.js`."""
    return _ESCAPES.sub(lambda match: _decode_run(match[0]), data)


def _decode_run(escapes: bytes) -> bytes:
    text: str = json.loads(f'"{escapes.decode()}"')
    if text.isprintable() and '"' not in text and "\\" not in text:
        return text.encode()
    pairs = zip(_ESCAPE.findall(escapes), text, strict=True)
    return b"".join(escape if _stays_escaped(character) else character.encode() for escape, character in pairs)


def _stays_escaped(character: str) -> bool:
    return character in '"\\' or (
        unicodedata.category(character) in _INVISIBLE_CATEGORIES and character not in _JOINERS
    )
