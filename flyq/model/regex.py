"""Compiles regular expressions with RE2, and translates between its syntax and that of Python's `re`.

Kafka uses RE2 for subscription patterns. RE2 matches in linear time.
"""

from __future__ import annotations

import re
from collections.abc import Callable

OPEN_REPETITION = re.compile(r"\{,\d*\}")
"""`a{,3}` is a repetition in Python. For RE2 it is literal text, which no topic name can contain."""

# The constructs of RE2 that Python spells differently.
_RE2 = re.compile(r"\\Q(.*?)(?:\\E|\Z)|\\.|\[:[a-z]+:\]|\(\?<(?=\w)", re.DOTALL)
_SPELLINGS = {
    r"\z": r"\Z",
    "(?<": "(?P<",
    "[:alnum:]": "0-9A-Za-z",
    "[:alpha:]": "A-Za-z",
    "[:ascii:]": r"\x00-\x7f",
    "[:blank:]": r" \t",
    "[:cntrl:]": r"\x00-\x1f\x7f",
    "[:digit:]": "0-9",
    "[:graph:]": "!-~",
    "[:lower:]": "a-z",
    "[:print:]": " -~",
    "[:punct:]": r"!-/:-@\[-`{-~",
    "[:space:]": r"\s",
    "[:upper:]": "A-Z",
    "[:word:]": r"\w",
    "[:xdigit:]": "0-9A-Fa-f",
}


def to_python_syntax(pattern: str) -> str:
    """Translate the constructs that only RE2 has, where `re` has an equivalent."""
    return _RE2.sub(lambda m: _SPELLINGS.get(m[0], m[0]) if m[1] is None else re.escape(m[1]), pattern)


def compile_re2(pattern: str) -> Callable[[str], bool]:
    """Return a function that tests whether a whole name matches. Raises `ValueError` if RE2 refuses the pattern."""
    import re2  # imported late: it takes 3 MiB, and most processes never need it

    options = re2.Options()
    options.log_errors = False
    options.never_capture = True
    try:
        compiled = re2.compile(pattern.encode(), options)
    except re2.error as error:
        raise ValueError(error.args[0].decode(errors="replace")) from None
    re2.purge()  # clear re2's cache, which would keep 128 patterns of up to 8 MiB
    return lambda name: compiled.fullmatch(name.encode()) is not None


def compile_equivalent(pattern: re.Pattern[str]) -> Callable[[str], bool] | None:
    """Compile a Python pattern with RE2, or return None if RE2 refuses it or may match printable ASCII differently."""
    text = pattern.pattern
    if (
        pattern.flags & re.VERBOSE
        or not text.isascii()
        or "[:" in text
        or r"\B" in text
        or OPEN_REPETITION.search(text)
    ):
        return None
    try:
        return compile_re2(f"(?i){text}" if pattern.flags & re.IGNORECASE else text)
    except ValueError:
        return None
