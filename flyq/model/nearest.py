"""Suggestions for mistyped names."""

from __future__ import annotations

import difflib
from collections.abc import Iterable

MOST = 255
"""Characters that are compared: nothing that is known has more, and the time grows with them."""


def did_you_mean(name: str, known: Iterable[str]) -> str:
    """`; did you mean 'retention.ms'?`, or the known names when none is near."""
    names = sorted(known)
    close = difflib.get_close_matches(name[:MOST], names, n=1, cutoff=0.5)
    if close:
        return f"; did you mean {close[0]!r}?"
    return f"; choose from {', '.join(names)}" if names else ""
