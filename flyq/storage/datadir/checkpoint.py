"""The broker's checkpoint file: the recovery point and high watermark of every log, open or not.

Each log also has a `log.state` file, so a missing, damaged or stale checkpoint only lengthens recovery. A truncation
starts a new `generation` of a log, and the log ignores a recovery point that was saved in another generation.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from flyq.host.filesystem import FileSystem
from flyq.model.errors import CorruptState
from flyq.model.ids import PartitionId
from flyq.storage.datadir.manifest import Manifest
from flyq.storage.files.checked_file import read_checked, write_checked
from flyq.storage.files.log_types import RecoveryPoint
from flyq.storage.log.log import Log

CHECKPOINT_FILE = "checkpoint"
_KIND = b"FQCP"
_FIELDS = 6


class Checkpoint(NamedTuple):
    """The recovery points that were read. If the file was invalid, `points` is empty and `note` says why."""

    points: dict[PartitionId, RecoveryPoint]
    note: str = ""


def write_checkpoint(fs: FileSystem, data_dir: str, points: Mapping[PartitionId, RecoveryPoint]) -> None:
    """Replace the file durably. Raises `OSError`."""
    content = [
        [*partition, point.offset, point.high_watermark, point.high_watermark_epoch, point.generation]
        for partition, point in sorted(points.items())
    ]
    write_checked(fs, f"{data_dir}/{CHECKPOINT_FILE}", _KIND, content)


def read_checkpoint(fs: FileSystem, data_dir: str) -> Checkpoint:
    """Read the checkpoint, which is empty if the file is missing or invalid. Raises `OSError` on a disk error."""
    path = f"{data_dir}/{CHECKPOINT_FILE}"
    try:
        content = read_checked(fs, path, _KIND)
    except FileNotFoundError:
        return Checkpoint({})
    except CorruptState as error:
        return Checkpoint({}, f"{error.message}; logs are recovered from their own state")
    points: dict[PartitionId, RecoveryPoint] = {}
    for entry in content if isinstance(content, list) else [None]:
        if not isinstance(entry, list) or len(entry) != _FIELDS or any(type(x) is not int or x < 0 for x in entry):
            return Checkpoint(
                {}, f"{path} does not contain valid recovery points; logs are recovered from their own state"
            )
        points[PartitionId(entry[0], entry[1])] = RecoveryPoint(*entry[2:])
    return Checkpoint(points)


class RecoveryPoints:
    """Maintains the checkpoint file. Not thread-safe: `LogManager` serializes calls. Methods raise `OSError`."""

    def __init__(self, fs: FileSystem, data_dir: str) -> None:
        self._fs = fs
        self._data_dir = data_dir
        self._unopened: dict[PartitionId, RecoveryPoint] = {}
        """The recovery points of logs that this broker stores (see `Manifest`) but that are not open. Without them,
        a restart could mistake corruption for a torn write (S4)."""
        self._written: frozenset[PartitionId] = frozenset()
        """The partitions listed in the file."""

    def load(self, manifest: Manifest) -> str:
        """Read the file, and return a message for the operator or an empty string."""
        found = read_checkpoint(self._fs, self._data_dir)
        self._unopened = {partition: point for partition, point in found.points.items() if partition in manifest}
        self._written = frozenset(found.points)
        return found.note

    def saved_point(self, partition: PartitionId) -> RecoveryPoint:
        """Return the recovery point of a log that is not open."""
        return self._unopened.get(partition, RecoveryPoint())

    def forget(self, partition: PartitionId) -> None:
        """Drop a saved recovery point. Call this when the log is opened (it then tracks its own) or deleted."""
        self._unopened.pop(partition, None)

    def save_point(self, partition: PartitionId, log: Log) -> None:
        """Save the recovery point of a log that is about to be closed but stays on this broker."""
        self._unopened[partition] = log.recovery_point

    def write(self, logs: Mapping[PartitionId, Log]) -> None:
        """Write the recovery points of the open `logs`, and the saved points of the others."""
        points = {**self._unopened, **{partition: log.recovery_point for partition, log in logs.items()}}
        write_checkpoint(self._fs, self._data_dir, points)
        self._written = frozenset(points)

    def remove_old_entries(self, partitions: Iterable[PartitionId], logs: Mapping[PartitionId, Log]) -> None:
        """Remove old entries for `partitions`, so that the logs about to be created inherit no recovery point."""
        if not self._written.isdisjoint(partitions):
            self.write(logs)
