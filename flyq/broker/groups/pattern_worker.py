"""Match topic names against a client's regular expression, in a process that is ended if that takes too long."""

from __future__ import annotations

import json
import re

from flyq.host.helper import answer
from flyq.model.limits import MIB

MATCH_SECONDS = 2.0

# Kafka uses RE2. These are its constructs that Python spells differently.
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


def match(request: bytes) -> bytes:
    """Take `[pattern, names]` and return the names that match in full, or an error message, both as JSON."""
    pattern, names = json.loads(request)
    translated = _RE2.sub(lambda m: _SPELLINGS.get(m[0], m[0]) if m[1] is None else re.escape(m[1]), pattern)
    try:
        return json.dumps(list(filter(re.compile(translated).fullmatch, names))).encode()
    except (re.error, ValueError, OverflowError, RecursionError, MemoryError) as error:
        return json.dumps(str(error) or type(error).__name__).encode()


if __name__ == "__main__":
    answer(match, MATCH_SECONDS, 128 * MIB)
