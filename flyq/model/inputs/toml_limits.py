"""Limits the dotted keys of a TOML file, because `tomllib` needs memory quadratic in a key's number of parts."""

from __future__ import annotations

import re

from flyq.model.errors import UsageError

_MAX_KEY_PARTS = 16
_MAX_DOTS = 500_000
"""Each dot can open a table, for which `tomllib` needs about 1 KiB."""

# Closing quotes are optional, so that no text is scanned twice.
_TOKEN = re.compile(
    r"(?P<dot>\.)|(?P<end>[\n=,])|#.*"
    r'|"""(?>[^"\\]++|\\[\s\S]?|"{1,2}(?=[^"]))*+"{0,5}'
    r"|'{3}[\s\S]*?(?:'{3,5}|\Z)"
    r'|"(?>[^"\\\n]++|\\.?)*+"?'
    r"|'[^'\n]*'?"
)


def check_dotted_keys(text: str, source: str) -> None:
    """Raise `UsageError` if a key has too many parts. Dots in strings and comments do not count."""
    parts, dots = 1, 0
    for token in _TOKEN.finditer(text):
        if token.lastgroup == "end":
            parts = 1
        elif token.lastgroup == "dot":
            parts, dots = parts + 1, dots + 1
            if parts > _MAX_KEY_PARTS:
                line = text.count("\n", 0, token.start()) + 1
                raise UsageError(f"line {line} of {source} has a key of more than {_MAX_KEY_PARTS} dotted parts")
            if dots > _MAX_DOTS:
                raise UsageError(f"{source} has more than {_MAX_DOTS:,} dots in its keys")
