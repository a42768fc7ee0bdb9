"""SASLprep (RFC 4013): one form for passwords that look the same, whatever keyboard they were typed on."""

from __future__ import annotations

import stringprep as tables
import unicodedata

from flyq.model.errors import UsageError

_FORBIDDEN = (
    tables.in_table_c12,
    tables.in_table_c21_c22,
    tables.in_table_c3,
    tables.in_table_c4,
    tables.in_table_c5,
    tables.in_table_c6,
    tables.in_table_c7,
    tables.in_table_c8,
    tables.in_table_c9,
    tables.in_table_a1,
)


def saslprep(text: str) -> str:
    """The prepared text. Raises `UsageError` for text that is empty or holds what RFC 4013 forbids; the message never
    shows any of it, since it is a secret."""
    mapped = "".join(" " if tables.in_table_c12(c) else c for c in text if not tables.in_table_b1(c))
    prepared = unicodedata.ucd_3_2_0.normalize("NFKC", mapped)
    if not prepared:
        raise UsageError("a password has at least one character")
    if any(forbids(c) for c in prepared for forbids in _FORBIDDEN):
        raise UsageError("the password holds a control character, or one that Unicode 3.2 does not know")
    if any(tables.in_table_d1(c) for c in prepared) and (
        any(tables.in_table_d2(c) for c in prepared)
        or not (tables.in_table_d1(prepared[0]) and tables.in_table_d1(prepared[-1]))
    ):
        raise UsageError("the password mixes directions of writing")
    return prepared
