"""The checkpoint of a running broker: recovery points and high watermarks of all logs that it owns, open or not."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from flyq.host.filesystem import FileSystem
from flyq.model.ids import PartitionId
from flyq.storage.datadir.checkpoint import read_checkpoint, write_checkpoint
from flyq.storage.datadir.manifest import Manifest
from flyq.storage.files.log_types import RecoveryPoint
from flyq.storage.log.log import Log


class RecoveryPoints:
    """Methods raise `OSError`; not thread-safe, the manager serialises."""

    def __init__(self, fs: FileSystem, data_dir: str) -> None:
        self._fs = fs
        self._data_dir = data_dir
        self._unopened: dict[PartitionId, RecoveryPoint] = {}
        """Of owned logs that are not open. Without its point damage would be a torn tail at the next start (S4)."""
        self._written: frozenset[PartitionId] = frozenset()
        """What the file names."""

    def load(self, owned: Manifest) -> str:
        """Read the file; returns what an operator should know of it, mostly nothing."""
        found = read_checkpoint(self._fs, self._data_dir)
        self._unopened = {partition: point for partition, point in found.points.items() if partition in owned}
        self._written = frozenset(found.points)
        return found.note

    def of(self, partition: PartitionId) -> RecoveryPoint:
        """Where the recovery of a log that is not open begins."""
        return self._unopened.get(partition, RecoveryPoint())

    def forget(self, partition: PartitionId) -> None:
        """The log is open now and speaks for itself, or it is no longer owned."""
        self._unopened.pop(partition, None)

    def keep(self, partition: PartitionId, log: Log) -> None:
        """The log is about to be closed, and still owned."""
        self._unopened[partition] = log.recovery_point

    def write(self, logs: Mapping[PartitionId, Log]) -> None:
        """Points of these logs, and of those that are not open."""
        points = {**self._unopened, **{partition: log.recovery_point for partition, log in logs.items()}}
        write_checkpoint(self._fs, self._data_dir, points)
        self._written = frozenset(points)

    def begin_anew(self, partitions: Iterable[PartitionId], logs: Mapping[PartitionId, Log]) -> None:
        """Before logs are created: what the file says of an earlier copy must never be asked of a new one."""
        if not self._written.isdisjoint(partitions):
            self.write(logs)
