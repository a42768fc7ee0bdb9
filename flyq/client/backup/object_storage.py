"""Backup storage in S3, Google Cloud Storage or Azure, through obstore. This is the only module that imports it."""

from __future__ import annotations

import contextlib
import errno
import re
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, cast

import obstore
from obstore.exceptions import AlreadyExistsError, BaseError, PreconditionError
from obstore.store import from_url

from flyq.client.backup.storage import LOCK, NewFile
from flyq.host.filesystem import Buffer
from flyq.model.errors import StorageFailed
from flyq.model.limits import MIB

if TYPE_CHECKING:
    from obstore import PutMode
    from obstore.store import ObjectStore

_WRONG_VERSION: PutMode = {"e_tag": '"0x1"', "version": "1"}


def connect(url: str) -> ObjectStore:
    """Return the store for a URL, configured by the provider's environment variables. Sends no request."""
    with _translated_errors(url):
        return from_url(url)


class ObjectStorage:
    """The objects directly below one prefix. Implements `Storage`.

    Each object is uploaded with one request, because a killed multipart upload leaves parts that no listing shows.
    """

    file_bytes = 8 * MIB  # an object is in memory until it is uploaded
    has_lock = False

    def __init__(self, url: str, store: ObjectStore) -> None:
        self.path = url
        self._store = store

    def path_of(self, name: str) -> str:
        return f"{self.path}/{name}"

    def create(self) -> None:
        """Do nothing: a prefix needs no creation, and the bucket must exist."""

    @contextlib.contextmanager
    def access(self, *, write: bool) -> Iterator[None]:
        if write:
            # The empty object marks the prefix as a backup. Once it exists, both conditional writes must fail.
            self._put(LOCK, b"", "create")
            if self._put(LOCK, b"", "create") or self._put(LOCK, b"", _WRONG_VERSION):
                raise StorageFailed(
                    f"{self.path}: the store ignores conditional writes (If-None-Match and If-Match), so concurrent "
                    "backups could destroy each other; use a store that supports them, or a local directory"
                )
        yield

    def listing(self) -> dict[str, int]:
        with _translated_errors(self.path):
            result = obstore.list_with_delimiter(self._store)
        sizes = {entry["path"]: entry["size"] for entry in result["objects"]}
        sizes.pop("", None)  # web consoles create an empty object for a "folder"
        return dict.fromkeys(result["common_prefixes"], -1) | sizes

    def size(self, name: str) -> int:
        with _translated_errors(self.path_of(name)):
            return obstore.head(self._store, name)["size"]

    def read(self, name: str, length: int, position: int = 0) -> Buffer:
        if not length:
            return b""
        with _translated_errors(self.path_of(name)):
            return memoryview(obstore.get_range(self._store, name, start=position, length=length))

    def read_versioned(self, name: str, limit: int) -> tuple[bytes, object]:
        with _translated_errors(self.path_of(name)):
            result = obstore.get(self._store, name)
            meta = result.meta
            data = bytes(result.bytes() if meta["size"] <= limit else self.read(name, limit))
        version = {"e_tag": meta["e_tag"], "version": meta["version"]}
        return data, {key: value for key, value in version.items() if value is not None}  # `put` refuses None

    def new_file(self, name: str) -> NewFile:
        return _NewObject(self, name)

    def replace(self, name: str, data: bytes) -> None:
        self._put(name, data, "overwrite")

    def replace_if_unchanged(self, name: str, data: bytes, version: object) -> None:
        self._put(name, data, "create" if version is None else cast("PutMode", version))

    def remove_all(self, names: Iterable[str]) -> None:
        for name in names:  # not in bulk: some stores fail the whole request if one object is missing
            with contextlib.suppress(FileNotFoundError), _translated_errors(self.path_of(name)):
                obstore.delete(self._store, name)

    def _put(self, name: str, data: bytes, mode: PutMode) -> bool:
        """Return False if the condition in `mode` failed."""
        with _translated_errors(self.path_of(name)):
            try:
                obstore.put(self._store, name, data, mode=mode, use_multipart=False)
            except (AlreadyExistsError, PreconditionError):
                if mode == "overwrite":
                    raise
                return False
        return True


class _NewObject:
    def __init__(self, storage: ObjectStorage, name: str) -> None:
        self._storage, self._name = storage, name
        self._pieces: list[Buffer] = []

    def append(self, data: Buffer) -> None:
        self._pieces.append(data)

    def finish(self) -> None:
        data = b"".join(self._pieces)
        self.close()
        self._storage.replace(self._name, data)

    def close(self) -> None:
        self._pieces = []


@contextlib.contextmanager
def _translated_errors(path: str) -> Iterator[None]:
    try:
        yield
    except FileNotFoundError as error:
        raise FileNotFoundError(errno.ENOENT, _summary(error), path) from None
    except (BaseError, OSError, ValueError, RuntimeError) as error:
        raise StorageFailed(f"{path}: {_summary(error)}") from None
    except BaseException as error:
        if type(error).__name__ != "PanicException":  # a Rust panic, whose class cannot be imported
            raise
        raise StorageFailed(
            f"{path}: cannot build a request ({error}); check that the endpoint starts with https:// or http://, "
            "and that no credential ends with a line break"
        ) from None


def _summary(error: Exception) -> str:
    """Return obstore's message without its debug dump, and without query strings, which can hold a signature."""
    message, _, dump = str(error).partition("\n\nDebug source:")
    message = " ".join(re.sub(r"(https?://[^\s?]*)\?\S*", r"\1", message).split())
    if "BadScheme" in dump:
        return f"{message} (for an http:// endpoint, set AWS_ALLOW_HTTP or AZURE_ALLOW_HTTP to true)"
    if "TimedOut" in dump:
        return f"{message} (timed out)"
    causes = re.findall(r'message: "([^"]+)"', dump)  # such as "Connection refused"
    return f"{message} ({causes[-1]})" if causes else message
