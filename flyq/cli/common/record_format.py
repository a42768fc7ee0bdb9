"""Record output formats: `value`, `json`, or a kcat-style format string.

%t topic   %p partition   %o offset   %k key   %v value   %h headers   %d timestamp (ms)   %s value length
%% percent sign   escapes: backslash followed by n, t, r, 0, a backslash or xHH
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import msgspec

from flyq.client.records import ConsumerRecord
from flyq.model.errors import UsageError
from flyq.model.inputs.escapes import escape_line, escape_text, json_line
from flyq.records.json_form import json_bytes, json_headers

if TYPE_CHECKING:
    from flyq.cli.common.record_codecs import RecordCodecs

Formatter = Callable[[ConsumerRecord], bytes]
BlockFormatter = Callable[[Sequence[ConsumerRecord]], bytes]

_PIECE = re.compile(r"%(.?)|\\(x[0-9A-Fa-f]{2}|.?)|[^%\\]+", re.DOTALL)
_ESCAPES = {"n": b"\n", "t": b"\t", "r": b"\r", "0": b"\0", "\\": b"\\"}
_NULL_OUTPUT = b""


def _headers(record: ConsumerRecord) -> bytes:
    return b",".join(name.encode() + b"=" + (value or b"") for name, value in record.headers)


_TOKENS: dict[str, Formatter] = {
    "t": lambda record: record.topic.encode(),
    "p": lambda record: b"%d" % record.partition,
    "o": lambda record: b"%d" % record.offset,
    "k": lambda record: _NULL_OUTPUT if record.key is None else record.key,
    "v": lambda record: _NULL_OUTPUT if record.value is None else record.value,
    "h": _headers,
    "d": lambda record: b"%d" % record.timestamp,
    "s": lambda record: b"%d" % (-1 if record.value is None else len(record.value)),
}


_TERMINAL_TOKENS: dict[str, Formatter] = _TOKENS | {
    "k": lambda record: escape_line(record.key or b""),
    "v": lambda record: escape_text(record.value or b""),
    "h": lambda record: escape_line(_headers(record)),
}


def formatter(text: str, *, terminal: bool = False, codecs: RecordCodecs | None = None) -> Formatter:
    """Return the record formatter for a `-f` value. Raises `UsageError`.

    With `terminal`, control characters from records are escaped; those in the user's format string are kept.
    """
    tokens = _TERMINAL_TOKENS if terminal else _TOKENS
    if codecs is not None:
        if text == "json":
            return lambda record: json_line(record_document(record) | codecs.document(record), terminal=terminal)
        key, value = tokens["k"], tokens["v"]
        tokens = tokens | {
            "k": lambda record: codecs.json(record, "key", terminal=terminal) or key(record),
            "v": lambda record: codecs.json(record, "value", terminal=terminal) or value(record),
        }
    if text == "value":
        if tokens is _TOKENS:
            return lambda record: (record.value or b"") + b"\n"
        printed = tokens["v"]
        return lambda record: printed(record) + b"\n"
    if text == "json":
        return lambda record: json_line(record_document(record), terminal=terminal)
    if "%" not in text:
        raise UsageError(f"-f takes value, json or a format string such as '%k:%v\\n', not {text!r}")
    pieces = parse_tokens(text, tokens)
    return lambda record: b"".join([piece if isinstance(piece, bytes) else piece(record) for piece in pieces])


def _value_lines(records: Sequence[ConsumerRecord]) -> bytes:
    values = [record.value or b"" for record in records]
    values.append(b"")  # for the last newline
    return b"\n".join(values)


def block_formatter(text: str) -> BlockFormatter:
    """Return a function that formats many records as `formatter(text)` formats each. Raises `UsageError`."""
    if text == "value":
        return _value_lines
    if text == "json":
        encoder = msgspec.json.Encoder()
        return lambda records: encoder.encode_lines(map(record_document, records))
    pieces = parse_tokens(text, _TOKENS)

    def format_block(records: Sequence[ConsumerRecord]) -> bytes:
        parts = [piece if isinstance(piece, bytes) else b"" for piece in pieces] * len(records)
        for column, piece in enumerate(pieces):
            if not isinstance(piece, bytes):
                parts[column :: len(pieces)] = [piece(record) for record in records]
        return b"".join(parts)

    return format_block


def parse_tokens(text: str, tokens: Mapping[str, Formatter]) -> list[bytes | Formatter]:
    """Parse a format string into literal bytes and token formatters. Raises `UsageError` for an unknown token."""
    return [piece if isinstance(piece, bytes) else tokens[piece] for piece in split_tokens(text)]


def split_tokens(text: str) -> list[bytes | str]:
    """Split a format string into literal bytes and token letters, merging adjacent literals. Raises `UsageError`."""
    pieces: list[bytes | str] = []
    for match in _PIECE.finditer(text):
        token, escape = match[1], match[2]
        if token is not None and token != "%":
            if token not in _TOKENS:
                raise UsageError(
                    f"-f has the unknown token '%{token}'; valid tokens: {', '.join('%' + t for t in _TOKENS)}"
                )
            pieces.append(token)
            continue
        literal = (
            b"%"
            if token is not None
            else match[0].encode("utf-8", "surrogateescape")
            if escape is None
            else unescape(escape)
        )
        if pieces and isinstance(pieces[-1], bytes):
            pieces[-1] += literal
        else:
            pieces.append(literal)
    return pieces


def unescape(escape: str) -> bytes:
    """The byte for an escape, given without its backslash. Raises `UsageError`."""
    if escape[:1] == "x" and len(escape) == 3:
        return bytes([int(escape[1:], 16)])
    if escape not in _ESCAPES:
        raise UsageError(f"-f has the unknown escape '\\{escape}'; valid escapes: \\n \\t \\r \\0 \\\\ \\xHH")
    return _ESCAPES[escape]


def record_document(record: ConsumerRecord) -> dict[str, Any]:
    """A record as JSON values; `flyq produce -f json` reads the same form."""
    return {
        "topic": record.topic,
        "partition": record.partition,
        "offset": record.offset,
        "timestamp": record.timestamp,
        "key": json_bytes(record.key),
        "value": json_bytes(record.value),
        "headers": json_headers(record.headers),
    }
