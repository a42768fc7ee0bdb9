"""Suggestions for mistyped names."""

from __future__ import annotations

import difflib
from collections.abc import Iterable

_MAX_COMPARED_CHARS = 255
"""Only this many characters are compared, to bound the time. No known name is longer."""


def did_you_mean(name: str, known: Iterable[str]) -> str:
    """Return a message suffix such as `; did you mean 'retention.ms'?`, or list the known names if none is close."""
    names = sorted(known)
    close = difflib.get_close_matches(name[:_MAX_COMPARED_CHARS], names, n=1, cutoff=0.5)
    if close:
        return f"; did you mean {close[0]!r}?"
    return f"; choose from {', '.join(names)}" if names else ""


def misspelled(name: str, known: Iterable[str]) -> str | None:
    """Return the known name of which `name` is almost certainly a misspelling. Stricter than `did_you_mean`."""
    typed = name[:_MAX_COMPARED_CHARS].strip().lower()
    names = list(known)
    transposed = [candidate for candidate in names if sorted(candidate) == sorted(typed)]
    return next(iter(transposed or difflib.get_close_matches(typed, names, n=1, cutoff=0.8)), None)
