"""Records which files a run has uploaded, so that the next run can continue if this one fails. All I/O is blocking.

A checkpoint is valid only while the backup that its run started from is the latest. Until then no run removes its
files, and afterwards no run that uses them can commit (see `flyq.backup.creating.history`).
"""

from __future__ import annotations

import contextlib
import hashlib
import re
import secrets
import threading
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor

import msgspec

from flyq.backup.directory import BackupDirectory
from flyq.backup.manifest import Manifest, PartitionBackup
from flyq.model.errors import FlyqError
from flyq.model.limits import KIB, MIB

CHECKPOINT_FILE = re.compile(r"checkpoint-([0-9a-f]{16})-([0-9]{12})-[0-9a-f]{16}")
_MAX_BYTES = 256 * MIB
_INTERVAL_BYTES = 4 * MIB
_DATA_PER_CHECKPOINT_BYTE = 50
"""Larger checkpoints are written less often, so that they stay a small part of the upload."""
_MIN_FILE_COST = 256 * KIB
"""A smaller file counts as this size, because its request takes about as long."""


class PartialCopy(msgspec.Struct):
    """The state of a `PartitionCopy` after it has finished a file."""

    backup: PartitionBackup
    harmless_horizon: int
    lowest_cut: int
    extends: bool = False


class Checkpoints:
    """The checkpoints of the runs that start from the backup `latest`, for one `source` cluster and value of `full`."""

    def __init__(self, directory: BackupDirectory, latest: Manifest | None, source: str, full: bool) -> None:
        self._directory, self._storage = directory, directory.storage
        base = f"{latest.backup_id if latest else ''} {source} {full}"
        self._latest = latest
        self._base = hashlib.sha256(base.encode()).hexdigest()[:16]
        self._copies: dict[str, PartialCopy] = {}
        self._names: list[str] = []
        self._sequence = self._unrecorded_bytes = self._size = 0
        self._lock, self._writer = threading.Lock(), ThreadPoolExecutor(1)

    def load(self, listing: Mapping[str, int]) -> None:
        """Read the newest checkpoint. The run repeats each copy whose checkpoint or files are damaged or gone."""
        found = [match for match in map(CHECKPOINT_FILE.fullmatch, sorted(listing)) if match and match[1] == self._base]
        if not found:
            return
        self._names, self._sequence = [match[0] for match in found], int(found[-1][2])
        if not 0 < listing[self._names[-1]] <= _MAX_BYTES:
            return
        with contextlib.suppress(FileNotFoundError, ValueError, RecursionError, msgspec.DecodeError):
            checksum, _, body = self._storage.read_versioned(self._names[-1], _MAX_BYTES)[0].partition(b"\n")
            if checksum == _checksum(body):
                self._copies = msgspec.json.decode(body, type=dict[str, PartialCopy])
        if self._copies:
            self._drop_damaged_copies()

    def _drop_damaged_copies(self) -> None:
        files = (file for copy in self._copies.values() for file in copy.backup.files)
        problems = self._directory.size_problems(files, self._directory.listing(self._latest))
        for key, copy in list(self._copies.items()):
            if any(file.name in problems for file in copy.backup.files):
                del self._copies[key]

    def get(self, key: str) -> PartialCopy | None:
        return self._copies.get(key)

    def record(self, key: str, copy: PartialCopy) -> None:
        """Note that all files of `copy` are durable. Any thread may call this, and it does not wait for the storage."""
        with self._lock:
            self._copies[key] = copy
            self._unrecorded_bytes += max(copy.backup.files[-1].size, _MIN_FILE_COST)
        self._writer.submit(self._write_if_due)

    def flush(self) -> None:
        """Wait for the checkpoint that is being written."""
        self._writer.submit(self._write_if_due).result()

    def close(self) -> None:
        self._writer.shutdown()

    def _write_if_due(self) -> None:
        with self._lock:
            if self._unrecorded_bytes < max(_INTERVAL_BYTES, _DATA_PER_CHECKPOINT_BYTE * self._size):
                return
            body, self._unrecorded_bytes = msgspec.json.encode(self._copies), 0
        self._sequence, self._size = self._sequence + 1, len(body)
        # Each has a new name, because stores limit the rate of writes to one object.
        name = f"checkpoint-{self._base}-{self._sequence:012}-{secrets.token_hex(8)}"
        self._directory.created.append(name)
        with contextlib.suppress(FlyqError, OSError):  # the backup does not depend on it
            self._storage.replace(name, _checksum(body) + b"\n" + body)
            outdated, self._names = self._names, [name]
            self._storage.remove_all(outdated)


def _checksum(body: bytes) -> bytes:
    return hashlib.sha256(body).hexdigest().encode()
