"""Convert between the names that ACLs and quotas store (see `resource_name`) and the names that people type."""

from __future__ import annotations

import re

from flyq.cli.common.terminal import escaped

_ESCAPED_SPACES_AND_NON_ASCII = re.compile(r"(?:\\x(?:20|[89a-f][0-9a-f]))+")
_SPACE_OR_NON_ASCII = re.compile(r"[^\x00-\x1f!-\x7f]")


def as_typed(text: str) -> str:
    """Show the stored names in `text` with their spaces and accents: `Billing\\x20team` becomes `Billing team`.

    Unprintable characters, invalid UTF-8, `*`, backslashes and a final space stay escaped, so the result is safe on a
    terminal, and selects the same name as input.
    """

    def restore(match: re.Match[str]) -> str:
        characters = bytes.fromhex(match[0].replace("\\x", "")).decode("utf-8", "surrogateescape")
        shown = "".join(c if c.isprintable() else escaped(c) for c in characters)
        return shown[:-1] + escaped(" ") if match.end() == len(text) and shown.endswith(" ") else shown

    return _ESCAPED_SPACES_AND_NON_ASCII.sub(restore, text)


def as_stored(name: str) -> str:
    """The reverse of `as_typed`."""
    return _SPACE_OR_NON_ASCII.sub(lambda match: escaped(match[0]), name)
