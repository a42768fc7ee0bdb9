"""Reads, verifies and cleans a backup directory. All I/O in this module is blocking."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

from fastcrc.crc32 import iscsi as crc32c

from flyq.client.backup.manifest import DATA_FILE, DataFile, Manifest, decode_manifest, encode_manifest
from flyq.host.filesystem import DISK_FULL_ERRNOS
from flyq.host.private_directory import PrivateDirectory
from flyq.model.errors import CorruptState, DataFolderLocked, ForeignFolder, StorageFailed, StorageFull, UsageError
from flyq.model.limits import GIB, MAX_BATCH_BYTES, MIB
from flyq.records.batch_scan import MAX_OFFSET, scan_run
from flyq.records.header import HEADER_SIZE, claimed_size, parse_header

MANIFEST = "manifest"
CHUNK_BYTES = 4 * MIB
_LOCK = "backup.lock"
_PRESERVED_MANIFEST_NAME = re.compile(r"manifest-[0-9a-f]{16}")
_MAX_MANIFEST_BYTES = GIB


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
        size, offset = scan_run(data[position:], offset, below, epoch, check_crc)
        if not size:
            break
        position, last_epoch = position + size, epoch
    return Chunk(data[:position], offset, last_epoch)


class BackupDirectory(PrivateDirectory):
    """A directory of immutable data files. A backup takes effect when its manifest replaces the previous one."""

    @contextlib.contextmanager
    def opened(self, *, write: bool = False) -> Iterator[None]:
        """Lock the directory, and convert any `OSError` in the block to a `FlyqError`."""
        try:
            if write:
                self.create()
                self.check_destination()
            with self.lock(_LOCK, exclusive=write):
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
        names = {name for name in self.names() if name != "lost+found" and not name.startswith(".")}
        if names and not names & {_LOCK, MANIFEST}:
            raise ForeignFolder(f"{self.path} is not empty and is not a backup; use a new directory")

    def read_manifest(self, name: str = MANIFEST) -> Manifest:
        """Read and validate a manifest. Raises `CorruptState`, `UnsupportedVersion` or `UsageError`."""
        if name != MANIFEST and not _PRESERVED_MANIFEST_NAME.fullmatch(name):
            raise UsageError(
                f"{name!r} is not a manifest name; use one of: {', '.join([MANIFEST, *self.earlier_manifests()])}"
            )
        path = self.path_of(name)
        try:
            size = self.size(name)
        except FileNotFoundError:
            raise CorruptState(f"{path} is missing: this is not a backup, or it was never completed") from None
        if size > _MAX_MANIFEST_BYTES:
            raise CorruptState(f"{path} is too large to be a backup manifest")
        return decode_manifest(bytes(self.read(name, size)), path)

    def preserve_backup(self, manifest: Manifest) -> str:
        """Keep a backup that is about to be replaced, by copying its manifest to a new name. Return that name."""
        name = f"{MANIFEST}-{manifest.backup_id}"
        self.replace(name, encode_manifest(manifest))
        return name

    def earlier_manifests(self) -> list[str]:
        return list(filter(_PRESERVED_MANIFEST_NAME.fullmatch, self.names()))

    def remove_unused(self) -> None:
        """Delete the data files that no manifest lists."""
        self.sync()  # if the last backup was killed, its manifest may not be durable yet; flush it before deleting
        names = self.names()
        manifests = {MANIFEST, *self.earlier_manifests()}.intersection(names)
        used = {file.name for name in manifests for file in self.read_manifest(name).files()}
        for name in names:
            if name not in used and re.match(DATA_FILE, name):
                self.remove(name)

    def size_problem(self, file: DataFile) -> str:
        """Return a message if the file is missing or has the wrong size, or else an empty string."""
        path = self.path_of(file.name)
        try:
            size = self.size(file.name)
        except FileNotFoundError:
            return f"{path} is missing"
        return "" if size == file.size else f"{path} is damaged: it has {size} bytes instead of {file.size}"

    def chunks(self, file: DataFile, chunk_bytes: int = CHUNK_BYTES) -> Iterator[Chunk]:
        """Read a file, checking its offsets but no checksums. Raises `CorruptState`."""
        position, offset = 0, file.base_offset
        while position < file.size or offset != file.next_offset:
            data = self.read(file.name, min(chunk_bytes, max(file.size - position, 0)), position)
            if len(data) >= HEADER_SIZE and len(data) < (size := claimed_size(data, 0)) <= MAX_BATCH_BYTES:
                data = self.read(file.name, size, position)
            chunk = leading_batches(memoryview(data), offset)
            if not chunk.data:
                raise CorruptState(f"{self.path_of(file.name)} is damaged: no valid batch at byte {position}")
            position, offset = position + len(chunk.data), chunk.next_offset
            yield chunk

    def problems(self, files: Iterable[DataFile], on_progress: Callable[[int], None]) -> dict[str, str]:
        """Verify the size, offsets and checksum of each file. Return the error messages, keyed by file name."""
        found = {}
        for file in files:
            try:
                problem = self.size_problem(file) or self._checksum_problem(file)
            except CorruptState as error:
                problem = error.message
            except OSError as error:
                problem = f"{self.path_of(file.name)}: {error.strerror}"
            if problem:
                found[file.name] = problem
            on_progress(file.size)
        return found

    def _checksum_problem(self, file: DataFile) -> str:
        crc = 0
        for chunk in self.chunks(file):
            crc = crc32c(chunk.data, crc)
        return "" if crc == file.crc32c else f"{self.path_of(file.name)} is damaged: checksum mismatch"
