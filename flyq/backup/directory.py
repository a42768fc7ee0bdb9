"""Reads and verifies the backups in a directory, local or in object storage. All I/O in this module is blocking."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Callable, Collection, Generator, Iterable, Iterator, Mapping
from functools import partial
from typing import NamedTuple

from fastcrc.crc32 import iscsi as crc32c

from flyq.backup.location import open_storage
from flyq.backup.manifest import DataFile, Manifest, decode_manifest, manifest_header
from flyq.backup.read_ahead import ReadAhead, ReadBudget
from flyq.backup.storage import LOCK, MAX_REQUESTS, Entry, NewFile, Storage, request_each
from flyq.host.filesystem import DISK_FULL_ERRNOS, Buffer
from flyq.model.errors import (
    CorruptState,
    DataFolderLocked,
    ForeignFolder,
    StorageFailed,
    StorageFull,
    UnsupportedVersion,
    UsageError,
)
from flyq.model.limits import GIB, MAX_BATCH_BYTES, MAX_HOLE_OFFSETS, MIB
from flyq.records.batch_scan import MAX_OFFSET, scan_run
from flyq.records.builder import hole_batch
from flyq.records.header import HEADER_SIZE, claimed_size, parse_header

MANIFEST = "manifest"
CHUNK_BYTES = 4 * MIB
_EARLIER_MANIFEST = re.compile(r"manifest-([0-9a-f]{16})")
MAX_MANIFEST_BYTES = GIB
_FIRST_READ_BYTES = 32 * MIB
"""A smaller manifest takes one request to a store. This also limits the manifests that are read concurrently."""
_MIN_RANGE_NAMES = 7_500
"""The last page of each range of a listing overlaps the next range, so shorter ranges would waste requests."""


class FileExpired(CorruptState):
    """Retention has removed an object of a remote store since it was listed. Later objects of its log remain."""


class Chunk(NamedTuple):
    """Whole, consecutive record batches, with the offset after the last batch and that batch's leader epoch."""

    data: memoryview
    next_offset: int
    last_epoch: int


def leading_batches(data: memoryview, offset: int, *, below: int = MAX_OFFSET, check_crc: bool = False) -> Chunk:
    """Return the valid, consecutive batches at the start of `data`, from `offset` up to `below` (exclusive)."""
    position, last_epoch = 0, -1
    while len(data) - position >= HEADER_SIZE:
        epoch = parse_header(data, position).leader_epoch
        size, offset = scan_run(data[position:], offset, below, epoch, check_crc)[:2]
        if not size:
            break
        position, last_epoch = position + size, epoch
    return Chunk(data[:position], offset, last_epoch)


def hole_chunks(base: int, end: int) -> Iterator[Chunk]:
    """Yield batches without records for the offsets from `base` up to `end` (exclusive)."""
    for first in range(base, end, MAX_HOLE_OFFSETS):
        next_offset = min(first + MAX_HOLE_OFFSETS, end)
        yield Chunk(memoryview(hole_batch(first, next_offset - 1, 0)), next_offset, 0)


def manifest_name(backup_id: str) -> str:
    """Return the name under which a backup's manifest is kept once it is no longer the latest."""
    return f"{MANIFEST}-{backup_id}"


def earlier_id(name: str) -> str | None:
    """Return the backup ID in the name of an earlier manifest, or None for any other name."""
    match = _EARLIER_MANIFEST.fullmatch(name)
    return match[1] if match else None


class BackupDirectory:
    """The backups at one location: manifests, and the immutable data files that they share.

    `location` is a local directory or the URL of a prefix in object storage. Raises `UsageError` if it is invalid.
    `on_retry` receives a message when object storage fails and the request is repeated.
    """

    def __init__(self, location: str | Storage, on_retry: Callable[[str], None] | None = None) -> None:
        self.storage = open_storage(location, on_retry) if isinstance(location, str) else location
        self.path, self.path_of, self.file_bytes = self.storage.path, self.storage.path_of, self.storage.file_bytes
        self._budget = ReadBudget()
        self.created: list[str] = []
        """The data files and checkpoints that this run has begun to write."""

    @contextlib.contextmanager
    def opened(self, *, write: bool = False) -> Iterator[None]:
        """Lock the directory if it is local, and convert any `OSError` in the block to a `FlyqError`."""
        try:
            if write:
                self.created = []
                self.storage.create()
                self.check_destination()
            with self.storage.access(write=write):
                yield
        except BlockingIOError:
            raise DataFolderLocked(f"{self.path} is in use by another backup command") from None
        except BrokenPipeError:
            raise
        except OSError as error:
            error_type = StorageFull if error.errno in DISK_FULL_ERRNOS else StorageFailed
            raise error_type(f"{error.filename or self.path}: {error.strerror}") from None

    def check_destination(self) -> None:
        """Raise `ForeignFolder` if the directory holds something other than a backup."""
        if LOCK in self.storage.entries(LOCK[:-1], LOCK):
            return
        names = {name for name in self.storage.listing() if name != "lost+found" and not name.startswith(".")}
        if names and not names & {LOCK, MANIFEST}:
            raise ForeignFolder(f"{self.path} is not empty and is not a backup; use a new directory")

    def control_files(self) -> dict[str, Entry]:
        """List the manifests and checkpoints. The names of data files start with a digit, and so precede them."""
        return self.storage.entries(LOCK, manifest_name("f" * 16))

    def listing(self, latest: Manifest | None) -> dict[str, int]:
        """Like `Storage.listing`. The names in `latest` serve only to divide the work into concurrent requests."""
        if latest is None:
            return self.storage.listing()
        names = [file.name for file in latest.files()]
        names += (name for backup in latest.history or () for name in backup.files or ())
        step = max(_MIN_RANGE_NAMES, len(names) // MAX_REQUESTS + 1)
        return self.storage.split_listing(sorted(names)[step::step])

    def open_new(self, name: str) -> NewFile:
        self.created.append(name)
        return self.storage.new_file(name)

    def read_latest(self) -> tuple[Manifest | None, object]:
        """Return the latest manifest and its version in the storage, or two Nones if there is no backup."""
        return self._read(MANIFEST)

    def read_earlier(self, backup_id: str) -> Manifest | None:
        """Return the manifest of an earlier backup, or None if it has been removed."""
        return self._read(manifest_name(backup_id))[0]

    def for_each_earlier(self, ids: Collection[str], read: Callable[[str], None], listed: Mapping[str, Entry]) -> None:
        """Call `read` for as many backups at a time as the sizes of their manifests in `listed` allow."""
        largest = max((listed[name].size for name in map(manifest_name, ids) if name in listed), default=CHUNK_BYTES)
        request_each(self.storage, ids, read, min(MAX_REQUESTS, _FIRST_READ_BYTES // max(largest, 1) or 1))

    def _read(self, name: str) -> tuple[Manifest | None, object]:
        path, limit = self.path_of(name), CHUNK_BYTES if self.storage.has_lock else _FIRST_READ_BYTES
        try:
            data, version = self.storage.read_versioned(name, limit)
            if len(data) == limit:  # check a large file before reading all of it
                if self.storage.size(name) > MAX_MANIFEST_BYTES:
                    raise CorruptState(f"{path} is too large to be a backup manifest: over {MAX_MANIFEST_BYTES} bytes")
                manifest_header(data, path)
                data, version = self.storage.read_versioned(name, MAX_MANIFEST_BYTES)
            return decode_manifest(data, path), version
        except FileNotFoundError:
            return None, None
        except MemoryError:
            raise StorageFailed(f"{path}: this process has too little memory to read the manifest") from None

    def read_manifest(self, name: str = MANIFEST) -> Manifest:
        """Read and validate a manifest. Raises `CorruptState`, `UnsupportedVersion` or `UsageError`."""
        if name != MANIFEST and not earlier_id(name):
            raise UsageError(
                f"{name!r} is not a manifest name; use one of: {', '.join([MANIFEST, *self.earlier_manifests()])}"
            )
        manifest, _ = self._read(name)
        if manifest is None:
            raise CorruptState(f"{self.path_of(name)} is missing: this is not a backup, or it was never completed")
        return manifest

    def read_backup(self, backup_id: str | None) -> Manifest:
        """Return the manifest of the backup with this ID, or of the latest. Raises the same as `read_manifest`."""
        if backup_id is None:
            return self.read_manifest()
        # Try the earlier ones first, so that they can be restored even if the latest manifest is damaged.
        earlier = self.read_earlier(backup_id) if earlier_id(manifest_name(backup_id)) else None
        manifest = earlier or self.read_manifest()
        if manifest.backup_id != backup_id:
            raise UsageError(f"{self.path} has no backup {backup_id!r}; `flyq admin backup list` shows the IDs")
        return manifest

    def earlier_manifests(self) -> list[str]:
        return sorted(filter(earlier_id, self.control_files()))

    def earlier_ids(self, latest: Manifest | None) -> list[str]:
        """Return the IDs of the backups that are kept besides `latest`, newest first."""
        if latest is not None and latest.history is not None:
            return [backup.backup_id for backup in latest.history]
        listed = self.control_files()
        created = dict.fromkeys(sorted(filter(None, map(earlier_id, listed))), 0)

        def read_time(backup_id: str) -> None:
            with contextlib.suppress(CorruptState, UnsupportedVersion):  # reported when its contents are needed
                created[backup_id] = self.read_manifest(manifest_name(backup_id)).created_ms

        self.for_each_earlier(list(created), read_time, listed)
        if latest is not None:
            created.pop(latest.backup_id, None)  # copied by a run that failed before its commit
        return sorted(created, key=created.__getitem__, reverse=True)

    def size_problems(self, files: Iterable[DataFile], listing: Mapping[str, int]) -> dict[str, str]:
        """Return each `size_problem` by file name. Only a file that `listing` does not confirm costs a request."""
        found = {}

        def check(file: DataFile) -> None:
            if problem := self.size_problem(file):
                found[file.name] = problem

        request_each(self.storage, (file for file in files if listing.get(file.name) != file.size), check)
        return found

    def size_problem(self, file: DataFile) -> str:
        """Return a message if the file is missing or has the wrong size, or else an empty string."""
        path = self.path_of(file.name)
        try:
            size = self.storage.size(file.name)
        except FileNotFoundError:
            return f"{path} is missing"
        return "" if size == file.size else f"{path} is damaged: it has {size} bytes instead of {file.size}"

    def chunks(self, file: DataFile, chunk_bytes: int = CHUNK_BYTES) -> Iterator[Chunk]:
        """Read a file, checking its offsets but no checksums. Raises `CorruptState`."""
        return self._chunks(file, partial(self.storage.read, file.name), chunk_bytes)

    def _chunks(self, file: DataFile, read: Callable[[int, int], Buffer], chunk_bytes: int) -> Iterator[Chunk]:
        position, offset = 0, file.base_offset
        while position < file.size or offset != file.next_offset:
            data = read(min(chunk_bytes, max(file.size - position, 0)), position)
            if len(data) >= HEADER_SIZE and len(data) < (size := claimed_size(data, 0)) <= MAX_BATCH_BYTES:
                data = read(size, position)
            chunk = leading_batches(memoryview(data), offset)
            if not chunk.data:
                raise CorruptState(f"{self.path_of(file.name)} is damaged: no valid batch at byte {position}")
            position, offset = position + len(chunk.data), chunk.next_offset
            yield chunk

    def verified_chunks(self, file: DataFile) -> Iterator[Chunk]:
        """Like `read_files` for one file."""
        return self.read_files([file])

    def read_files(self, files: Iterable[DataFile]) -> Generator[Chunk, None, None]:
        """Yield the chunks of `files` in order, reading ahead within a budget that all callers share.

        Raises `CorruptState` on reaching a missing or damaged file. A file's checksum is checked before its last chunk
        is yielded, so earlier ones may be damaged. Closing or dropping the generator releases its part of the budget.
        """
        files = list(files)
        with contextlib.closing(ReadAhead(self.storage, self._budget, files)) as reader:
            for number, file in enumerate(files):
                yield from self._verified_chunks(file, partial(reader.read, number))

    def _verified_chunks(self, file: DataFile, read: Callable[[int, int], Buffer]) -> Iterator[Chunk]:
        path, crc, size = self.path_of(file.name), 0, 0
        try:
            for chunk in self._chunks(file, read, CHUNK_BYTES):
                crc, size = crc32c(chunk.data, crc), size + len(chunk.data)
                if size == file.size and crc != file.crc32c:
                    raise CorruptState(f"{path} is damaged: checksum mismatch")
                yield chunk
        except FileNotFoundError:
            raise CorruptState(f"{path} is missing") from None
        except OSError as error:
            raise CorruptState(f"{path}: {error.strerror}") from None

    def problems(self, files: Iterable[DataFile], on_progress: Callable[[int], None]) -> dict[str, str]:
        """Verify the size, offsets and checksum of each file. Return the error messages, keyed by file name."""
        files = list(files)
        found: dict[str, str] = {}

        def explain(file: DataFile) -> None:
            """Prefer a wrong size or file type to the error that it has caused."""
            try:
                found[file.name] = self.size_problem(file) or found[file.name]
            except OSError as error:
                found[file.name] = f"{self.path_of(file.name)}: {error.strerror}"

        try:
            with contextlib.closing(ReadAhead(self.storage, self._budget, files)) as reader:
                for number, file in enumerate(files):
                    try:
                        for _ in self._verified_chunks(file, partial(reader.read, number)):
                            pass
                    except CorruptState as error:
                        found[file.name] = error.message
                    on_progress(file.size)
            request_each(self.storage, (file for file in files if file.name in found), explain)
        except BaseException:
            self.storage.stop_retrying()
            raise
        return found
