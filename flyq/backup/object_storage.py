"""Backup storage in S3, Google Cloud Storage or Azure, through obstore."""

from __future__ import annotations

import contextlib
import errno
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import islice, pairwise
from typing import TYPE_CHECKING, TypeVar, cast

import obstore
from obstore.exceptions import AlreadyExistsError, BaseError, InvalidPathError, PreconditionError
from obstore.store import from_url

from flyq.backup.storage import LOCK, Entry, NewFile, request_each
from flyq.host.clock import boot_time
from flyq.host.filesystem import Buffer
from flyq.host.remote_store.store_errors import http_status, is_connect_failure, is_transient, panic_summary, summary
from flyq.model.errors import StorageFailed
from flyq.model.limits import MIB

if TYPE_CHECKING:
    from obstore import ObjectMeta, PutMode, PutResult
    from obstore.store import ObjectStore

T = TypeVar("T")

RETRY_SECONDS = 120
_FIRST_CONNECTION_SECONDS = 3
"""A command that only reads reports a wrong endpoint quickly."""
_MAX_PAUSE_SECONDS = 5.0
_PROBE_ATTEMPTS = 3
_PAGE_NAMES = 1000
_WRONG_VERSION = {"e_tag": '"0x1"', "version": "1"}


def connect(url: str) -> ObjectStore:
    """Return the store for a URL, configured by the provider's environment variables. Sends no request."""
    with _translated_errors(url):
        # Longer failures are left to `_request`: obstore's own retries cannot be interrupted, include certificate
        # errors, and exclude a conditional write that timed out.
        return from_url(url, retry_config={"max_retries": 2})


class ObjectStorage:
    """The objects directly below one prefix. Implements `Storage`.

    Each object is uploaded with one request, because a killed multipart upload leaves parts that no listing shows.
    """

    file_bytes = 8 * MIB  # an object is in memory until it is uploaded
    has_lock = False

    def __init__(self, url: str, store: ObjectStore, on_retry: Callable[[str], None] | None = None) -> None:
        self.path = url
        self._store = store
        self._on_retry = on_retry
        self._reporting = threading.Lock()
        """Held by the request that has reported an outage, so that concurrent ones do not repeat the message."""
        self._stopped = threading.Event()
        self._connect_seconds = _FIRST_CONNECTION_SECONDS
        self._quotes_etags = True
        self._lists_ranges = True

    def path_of(self, name: str) -> str:
        return f"{self.path}/{name}"

    def create(self) -> None:
        """A prefix needs no creation, and the bucket must exist. A backup waits for a store that is down."""
        self._connect_seconds = RETRY_SECONDS

    @contextlib.contextmanager
    def access(self, *, write: bool) -> Iterator[None]:
        if write:
            self._check_conditional_writes()
        yield

    def _check_conditional_writes(self) -> None:
        """Test both outcomes of each condition, on the empty object that marks the prefix as a backup."""
        self._put(LOCK, b"", "create")
        if not self._accepts_current_version():
            self._quotes_etags = False  # some S3 servers compare If-Match with the bare ETag
            if not self._accepts_current_version():
                raise self._unsuitable("refuses valid")
        if self._put(LOCK, b"", "create") or self._put(LOCK, b"", self._condition(_WRONG_VERSION)):
            raise self._unsuitable("ignores")

    def _accepts_current_version(self) -> bool:
        versions = []
        for _ in range(_PROBE_ATTEMPTS):  # a concurrent run may be writing the object too
            try:
                versions.append(self.read_versioned(LOCK, 1)[1])
            except FileNotFoundError:
                return False
            if versions[-1] and self._put(LOCK, b"", self._condition(versions[-1])):
                return True
        return versions[0] != versions[-1]  # then the store has accepted such a write from another run

    def _condition(self, version: object) -> PutMode:
        fields = dict(cast("dict[str, str]", version))
        if not self._quotes_etags and "e_tag" in fields:
            fields["e_tag"] = fields["e_tag"].strip('"')
        return cast("PutMode", fields)

    def _unsuitable(self, fault: str) -> StorageFailed:
        return StorageFailed(
            f"{self.path}: the store {fault} conditional writes (If-None-Match and If-Match), which keep concurrent "
            "backups from destroying each other; use a store that supports them, or a local directory"
        )

    def listing(self) -> dict[str, int]:
        return {name: entry.size for name, entry in self._all_entries()}

    def split_listing(self, boundaries: Sequence[str]) -> dict[str, int]:
        if not boundaries:
            return self.listing()
        sizes: dict[str, int] = {}

        def add(meta: ObjectMeta) -> None:
            sizes[meta["path"]] = meta["size"]

        request_each(self, pairwise(["", *boundaries, ""]), lambda bounds: self._list_range(*bounds, add))
        return sizes if self._lists_ranges else self.listing()

    def entries(self, after: str, last: str) -> dict[str, Entry]:
        found: list[ObjectMeta] = []
        self._list_range(after, last, found.append)
        if self._lists_ranges:
            return dict(map(_named_entry, found))
        return {name: entry for name, entry in self._all_entries() if after < name <= last}

    def tree(self, directory: str, limit: int | None = None) -> dict[str, int]:
        def attempt() -> dict[str, int]:
            pages = obstore.list(self._store, directory or None, chunk_size=_PAGE_NAMES)
            return dict(islice(((meta["path"], meta["size"]) for page in pages for meta in page), limit))

        return self._request("", attempt)

    def _all_entries(self) -> Iterator[tuple[str, Entry]]:
        result = self._request("", lambda: obstore.list_with_delimiter(self._store))
        yield from ((name, Entry(-1)) for name in result["common_prefixes"])
        # Web consoles create an object with an empty name for a "folder".
        yield from (_named_entry(meta) for meta in result["objects"] if meta["path"])

    def _list_range(self, after: str, last: str, add: Callable[[ObjectMeta], None]) -> None:
        """Call `add` for the objects in a range, or clear `_lists_ranges`. An empty bound is no limit."""

        def attempt() -> bool:
            try:
                return _read_range(self._store, after, last, add)
            except BaseError as error:
                if isinstance(error, InvalidPathError) or (
                    http_status(error) in (400, 501) and not is_transient(error)
                ):
                    return False
                raise

        if self._lists_ranges and not self._request("", attempt):
            self._lists_ranges = False

    def size(self, name: str) -> int:
        return self._request(name, lambda: obstore.head(self._store, name))["size"]

    def read(self, name: str, length: int, position: int = 0) -> Buffer:
        if not length:
            return b""

        def get() -> Buffer:
            try:
                return memoryview(obstore.get_range(self._store, name, start=position, length=length))
            except BaseError as error:
                # Stores refuse a range that starts at or after the end, with various errors.
                if is_transient(error) or obstore.head(self._store, name)["size"] > position:
                    raise
                return b""

        return self._request(name, get)

    def read_versioned(self, name: str, limit: int) -> tuple[bytes, object]:
        def get() -> tuple[bytearray, ObjectMeta]:
            result, data = obstore.get(self._store, name), bytearray()
            meta = result.meta
            for piece in result.stream(MIB):
                data += memoryview(piece)[: limit - len(data)]
                if len(data) == limit:
                    break
            return data, meta

        data, meta = self._request(name, get)
        version = {"e_tag": meta["e_tag"], "version": meta["version"]}
        return bytes(data), {key: value for key, value in version.items() if value is not None}  # `put` refuses None

    def new_file(self, name: str) -> NewFile:
        return _NewObject(self, name)

    def replace(self, name: str, data: bytes) -> str | None:
        result = self._put(name, data, "overwrite")
        return _bare(result["e_tag"]) if result else None

    def replace_if_unchanged(self, name: str, data: bytes, version: object) -> None:
        self._put(name, data, "create" if version is None else self._condition(version))

    def remove_all(self, names: Iterable[str]) -> None:
        request_each(self, names, self._remove)  # not in bulk: some stores fail the request if one object is missing

    def _remove(self, name: str) -> None:
        with contextlib.suppress(FileNotFoundError):
            self._request(name, partial(obstore.delete, self._store, name))

    def stop_retrying(self) -> None:
        self._stopped.set()

    def _put(self, name: str, data: bytes, mode: PutMode) -> PutResult | None:
        """Return None if the condition in `mode` failed."""

        def put() -> PutResult | None:
            try:
                return obstore.put(self._store, name, data, mode=mode, use_multipart=False)
            except BaseError as error:
                if mode == "overwrite":
                    raise
                if isinstance(error, AlreadyExistsError | PreconditionError):
                    return None
                if http_status(error) == 501:
                    raise self._unsuitable("does not implement") from None
                raise

        return self._request(name, put)

    def _request(self, name: str, send: Callable[[], T]) -> T:
        """Call `send` until it succeeds, fails permanently, or has failed for `RETRY_SECONDS`."""
        path, failing_since = self.path_of(name) if name else self.path, None
        with _translated_errors(path), contextlib.ExitStack() as cleanup:
            while True:
                try:
                    result = send()
                except BaseError as error:
                    if not is_transient(error) or self._stopped.is_set():
                        raise
                    limit = self._connect_seconds if is_connect_failure(error) else RETRY_SECONDS
                    if failing_since is None:
                        failing_since = boot_time()
                        if self._on_retry is not None and self._reporting.acquire(blocking=False):
                            cleanup.callback(self._reporting.release)
                            self._on_retry(f"{path}: {summary(error)}; retrying for up to {limit} s")
                    elapsed = boot_time() - failing_since
                    if elapsed >= limit or self._stopped.wait(min(elapsed / 2, _MAX_PAUSE_SECONDS)):
                        raise
                else:
                    self._connect_seconds = RETRY_SECONDS
                    return result


def _read_range(store: ObjectStore, after: str, last: str, add: Callable[[ObjectMeta], None]) -> bool:
    """Return False if the names are unsorted, or include a subdirectory, which this request would list in full."""
    previous = after
    for page in obstore.list(store, offset=after or None, chunk_size=_PAGE_NAMES):
        for meta in page:
            name = meta["path"]
            if name < previous:
                return False
            if name > after and (not last or name <= last):
                if "/" in name:
                    return False
                add(meta)
            previous = name
        if last and previous >= last:
            break
    return True


def _named_entry(meta: ObjectMeta) -> tuple[str, Entry]:
    return meta["path"], Entry(meta["size"], _bare(meta["e_tag"]))


def _bare(etag: str | None) -> str:
    """Some stores quote an ETag in headers, but not in listings."""
    return (etag or "").strip('"')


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
        raise FileNotFoundError(errno.ENOENT, summary(error), path) from None
    except StorageFailed:
        raise
    except (BaseError, OSError, ValueError, RuntimeError) as error:
        raise StorageFailed(f"{path}: {summary(error)}") from None
    except BaseException as error:
        if (reason := panic_summary(error)) is None:
            raise
        raise StorageFailed(f"{path}: {reason}") from None
