"""JSON whose numbers keep their digits. This module needs none of the `schema` extra's libraries."""

from __future__ import annotations

from contextlib import suppress
from decimal import Decimal
from typing import Any

import msgspec

_ALWAYS_EXACT_LENGTH = 16
"""A double holds any 15 digits, which a point makes 16 characters."""


def _float_or_decimal(text: str) -> float | Decimal:
    number = float(text)
    if len(text) <= _ALWAYS_EXACT_LENGTH and "e" not in text and "E" not in text:
        return number
    exact = Decimal(text)
    # Programs write a double with the fewest digits that identify it, or with 17.
    return number if exact == Decimal(repr(number)) or exact == Decimal(f"{number:.17g}") else exact


decode_exactly = msgspec.json.Decoder(float_hook=Decimal).decode
"""Return a `Decimal` for each number with a fraction or an exponent."""
decode = msgspec.json.Decoder(float_hook=_float_or_decimal).decode
"""Return a `Decimal` only for the numbers that a float would change."""
encode = msgspec.json.Encoder(decimal_format="number").encode


def compact(text: bytes) -> bytes:
    """Return JSON on one line, with its strings and numbers as they are. Raises `ValueError` or `RecursionError`."""
    text.decode()  # formatting does not check the encoding
    return msgspec.json.format(text, indent=-1)


def text_size(document: Any) -> int:
    """Return roughly the length of a document's JSON, without producing it. Equal names may share their memory."""
    size, pending = 0, [document]
    while pending:
        value = pending.pop()
        size += len(value) if isinstance(value, str) else 1
        if isinstance(value, dict):
            size += sum(map(len, value))
            pending += value.values()
        elif isinstance(value, list):
            pending += value
    return size


def key_texts(key: bytes) -> list[bytes]:
    """Return the JSON that a typed key can stand for, in order. A string needs no quotes."""
    texts = []
    with suppress(msgspec.DecodeError, RecursionError):
        msgspec.json.decode(key, type=msgspec.Raw)
        texts.append(key)
    with suppress(UnicodeDecodeError):
        texts.append(msgspec.json.encode(key.decode()))
    return texts or [key]
