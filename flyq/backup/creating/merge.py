"""Merges the small data files of a backup that is not committed yet.

A merge only writes a new file. The files that it replaces stay until no kept backup uses them, like any others.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Mapping
from concurrent.futures import Executor

from fastcrc.crc32 import iscsi as crc32c

from flyq.backup.creating.merge_plan import plan_merges
from flyq.backup.directory import BackupDirectory
from flyq.backup.manifest import DataFile, PartitionBackup, data_file_name
from flyq.client.bulk.concurrency import SMALL_BYTES, for_each
from flyq.model.errors import CorruptState, StorageFailed
from flyq.model.ids import PartitionId


class FileMerge:
    """The merges of one run. Worker threads do the I/O."""

    def __init__(self, directory: BackupDirectory, workers: Executor) -> None:
        self._directory = directory
        self._workers = workers
        self._merged: list[tuple[PartitionId, DataFile]] = []
        self._written: list[str] = []
        self.damaged: dict[PartitionId, str] = {}
        """The error message for each partition that has a damaged or missing file."""
        self.failure = ""
        """The storage's error, if it prevented the merges. The backup is valid without them."""

    async def run(self, partitions: Mapping[PartitionId, PartitionBackup]) -> None:
        """Replace small files in `partitions` with merged ones. Problems are reported in `damaged` and `failure`."""
        groups = await asyncio.wrap_future(self._workers.submit(plan_merges, partitions))
        for small in True, False:
            items = [
                (key, files) for key, files in groups if (sum(file.size for file in files) <= SMALL_BYTES) == small
            ]
            await for_each(
                items, lambda item: asyncio.wrap_future(self._workers.submit(self._merge, *item)), small=small
            )
        if self.failure:
            await asyncio.wrap_future(self._workers.submit(self._discard))
            return
        for partition_id, merged in self._merged:
            partitions[partition_id].replace_files(merged)

    def _discard(self) -> None:
        """Free the space at once: the disk may be full, and the manifest has yet to be written."""
        with contextlib.suppress(StorageFailed, OSError):  # `History.prune` tries again, and reports a lasting problem
            self._directory.storage.remove_all(self._written)

    def _merge(self, partition_id: PartitionId, files: list[DataFile]) -> None:
        if self.failure or partition_id in self.damaged:
            return
        try:
            self._merged.append((partition_id, self._write(partition_id, files, self._read(files))))
        except CorruptState as error:
            self.damaged[partition_id] = error.message
        except (StorageFailed, OSError) as error:
            self.failure = str(error)

    def _read(self, files: list[DataFile]) -> bytearray:
        """Verify the files too, because the new checksum must not hide damage."""
        data = bytearray()
        for chunk in self._directory.read_files(files):
            data += chunk.data
        return data

    def _write(self, partition_id: PartitionId, files: list[DataFile], data: bytearray) -> DataFile:
        first, last = files[0], files[-1]
        name = data_file_name(partition_id.topic_id, partition_id.partition, first.base_offset)
        self._written.append(name)
        with contextlib.closing(self._directory.open_new(name)) as new:
            new.append(data)
            new.finish()
        return DataFile(
            name, first.base_offset, last.next_offset, first.timestamp, last.last_epoch, len(data), crc32c(data)
        )
