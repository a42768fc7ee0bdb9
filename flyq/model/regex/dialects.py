"""Compiles patterns in RE2's syntax, and the Python patterns that mean the same in it."""

from __future__ import annotations

import re
from collections.abc import Callable

from flyq.model.regex.automaton import Automaton
from flyq.model.regex.parser import Parser

_OPEN_REPETITION = re.compile(r"\{,\d*\}")
"""`a{,3}` is a repetition in Python. For RE2 it is literal text, which no topic name can contain."""


def compile_re2(pattern: str) -> Callable[[str], bool]:
    """Return a function that tests whether a whole name matches. Raises `ValueError` for an invalid pattern."""
    try:
        return Automaton(Parser(pattern).parse()).matches
    except RecursionError:
        raise ValueError("the pattern is nested too deeply") from None


def compile_equivalent(pattern: re.Pattern[str]) -> Callable[[str], bool] | None:
    """Compile a Python pattern as RE2, or return None if it is invalid or may match printable ASCII differently."""
    text = pattern.pattern
    if (
        pattern.flags & re.VERBOSE
        or not text.isascii()
        or "[:" in text
        or r"\B" in text
        or _OPEN_REPETITION.search(text)
    ):
        return None
    try:
        return compile_re2(f"(?i){text}" if pattern.flags & re.IGNORECASE else text)
    except ValueError:
        return None
