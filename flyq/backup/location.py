"""Selects the storage for a backup location, which is a directory or a URL."""

from __future__ import annotations

from collections.abc import Callable

from flyq.backup.storage import LocalStorage, Storage
from flyq.model.errors import UsageError
from flyq.model.inputs.bucket_url import bucket_url


def storage_url(location: str) -> str | None:
    """Return the normalized URL, or None if `location` is a directory. Raises `UsageError`."""
    return bucket_url(location, "backup location")


def open_storage(location: str, on_retry: Callable[[str], None] | None = None) -> Storage:
    """Return the storage at `location`, without accessing it. Raises `UsageError` or `StorageFailed`."""
    url = storage_url(location)
    if url is None:
        return LocalStorage(location)
    try:
        from flyq.backup import object_storage
    except ImportError as error:
        raise UsageError(f"backups in object storage require obstore: pip install obstore ({error})") from None
    return object_storage.ObjectStorage(url, object_storage.connect(url), on_retry)
