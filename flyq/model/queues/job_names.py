"""A job's name: a header that labels its record in lists and logs. It never selects the code that runs."""

from __future__ import annotations

from collections.abc import Iterable

NAME_HEADER = "flyq-name"
MAX_NAME_LENGTH = 255


def name_header(name: str) -> dict[str, bytes]:
    return {NAME_HEADER: name[:MAX_NAME_LENGTH].encode()}


def job_name(headers: Iterable[tuple[str, bytes | None]]) -> str | None:
    """Return the last name as printable text, with other bytes as `\\xNN`, or None if it is missing or empty.

    Lists show this text and filters compare it, so a name that is copied from a list selects the same records.
    """
    name = None
    for header, value in headers:
        if header == NAME_HEADER:
            name = value
    if not name:
        return None
    # A character has up to four bytes. A literal `\x` must not look like another name's escape.
    text = name[: 4 * MAX_NAME_LENGTH].replace(b"\\x", b"\\x5cx").decode(errors="backslashreplace")[:MAX_NAME_LENGTH]
    if not text.isprintable():
        text = "".join(c if c.isprintable() else "".join(f"\\x{byte:02x}" for byte in c.encode()) for c in text)
    return text[:MAX_NAME_LENGTH]
