"""Marker files: durable sets of partitions.

- `unflushed` lists the partitions that may have acknowledged appends that are not yet flushed.
- `lossy` lists those that may have lost acknowledged data (B3).
- `damaged` lists those whose log was found to be corrupt or cannot be trusted (S5).
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from flyq.host.filesystem import FileSystem
from flyq.model.errors import CorruptState
from flyq.model.ids import PartitionId
from flyq.storage.files.checked_file import read_checked, write_checked

UNFLUSHED_FILE = "unflushed"
LOSSY_FILE = "lossy"
DAMAGED_FILE = "damaged"
_KIND = b"FQMK"


class Marker:
    """A set of partitions stored in a file; a missing file means empty. Not thread-safe. Methods raise `OSError`."""

    def __init__(self, fs: FileSystem, data_dir: str, name: str, all_partitions: Iterable[PartitionId]) -> None:
        """Load the set. If the marker file itself is corrupt, set `damaged` and assume it listed `all_partitions`."""
        self._fs = fs
        self._data_dir = data_dir
        self.path = f"{data_dir}/{name}"
        self.damaged = False
        self.partitions: frozenset[PartitionId] = frozenset()
        try:
            self.partitions = _parse(read_checked(fs, self.path, _KIND), self.path)
        except FileNotFoundError:
            pass
        except CorruptState:
            self.damaged = True
            self.partitions = frozenset(all_partitions)

    def add(self, partitions: Iterable[PartitionId]) -> None:
        """Durably add partitions. Skips the write if nothing changes."""
        self.replace(self.partitions.union(partitions))

    def discard(self, partitions: Iterable[PartitionId]) -> None:
        """Durably remove partitions."""
        self.replace(self.partitions.difference(partitions))

    def replace(self, partitions: frozenset[PartitionId]) -> None:
        """Durably replace the set."""
        if partitions == self.partitions and not self.damaged:
            return
        if partitions:
            write_checked(self._fs, self.path, _KIND, [list(partition) for partition in sorted(partitions)])
        else:
            self._fs.unlink(self.path)
            self._fs.sync_dir(self._data_dir)
        self.partitions = partitions
        self.damaged = False


def _parse(content: Any, path: str) -> frozenset[PartitionId]:
    try:
        found = frozenset(PartitionId(topic_id, number) for topic_id, number in content)
    except (TypeError, ValueError):
        raise CorruptState(f"{path} does not contain a valid partition list") from None
    if any(type(number) is not int for partition in found for number in partition):
        raise CorruptState(f"{path} does not contain a valid partition list")
    return found
