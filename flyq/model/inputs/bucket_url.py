"""Parses a location that is a directory, or a prefix in a bucket."""

from __future__ import annotations

import re

from flyq.model.errors import UsageError

_SCHEMES = "s3", "gs", "az"
_URL = re.compile(r"([a-z0-9]+)://([a-z0-9][a-z0-9._-]*(?:/[^/?#%\\\x00-\x1f]+)*)/*", re.IGNORECASE | re.ASCII)


def bucket_url(location: str, subject: str) -> str | None:
    """Return the normalized URL, or None if `location` is a directory. Raises `UsageError` about `subject`."""
    if not location:
        raise UsageError(f"the {subject} is empty")
    scheme, colon, _ = location.partition(":")
    scheme = scheme.lower()
    if "://" not in location and not (colon and scheme.strip() in _SCHEMES):
        return None
    if scheme not in _SCHEMES:
        raise UsageError(f"unknown URL scheme {scheme!r}; a {subject} is a directory, or s3://, gs:// or az://")
    match = _URL.fullmatch(location)
    if match is None or {".", ".."} & set(match[2].split("/")):
        # The message omits the URL, which may hold a password.
        raise UsageError(
            f"the {subject} must have the form {scheme}://BUCKET/PREFIX; "
            "set the endpoint and the credentials in environment variables"
        )
    return f"{scheme}://{match[2]}"
