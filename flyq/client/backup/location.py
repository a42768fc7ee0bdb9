"""Selects the storage for a backup location, which is a directory or a URL."""

from __future__ import annotations

import re
from collections.abc import Callable

from flyq.client.backup.storage import LocalStorage, Storage
from flyq.model.errors import UsageError

_SCHEMES = "s3", "gs", "az"
_URL = re.compile(r"([a-z0-9]+)://([a-z0-9][a-z0-9._-]*(?:/[^/?#%\\\x00-\x1f]+)*)/*", re.IGNORECASE | re.ASCII)


def storage_url(location: str) -> str | None:
    """Return the normalized URL, or None if `location` is a directory. Raises `UsageError`."""
    if not location:
        raise UsageError("the backup location is empty")
    scheme, colon, _ = location.partition(":")
    scheme = scheme.lower()
    if "://" not in location and not (colon and scheme.strip() in _SCHEMES):
        return None
    if scheme not in _SCHEMES:
        raise UsageError(f"unknown URL scheme {scheme!r}; a backup location is a directory, or s3://, gs:// or az://")
    match = _URL.fullmatch(location)
    if match is None or {".", ".."} & set(match[2].split("/")):
        # The message omits the URL, which may hold a password.
        raise UsageError(
            f"the backup location must have the form {scheme}://BUCKET/PREFIX; "
            "set the endpoint and the credentials in environment variables"
        )
    return f"{scheme}://{match[2]}"


def open_storage(location: str, on_retry: Callable[[str], None] | None = None) -> Storage:
    """Return the storage at `location`, without accessing it. Raises `UsageError` or `StorageFailed`."""
    url = storage_url(location)
    if url is None:
        return LocalStorage(location)
    try:
        from flyq.client.backup import object_storage
    except ImportError as error:
        raise UsageError(f"backups in object storage require obstore: pip install obstore ({error})") from None
    return object_storage.ObjectStorage(url, object_storage.connect(url), on_retry)
