"""Brings the backup of one partition up to date while retention, compaction and leader changes continue."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import Executor, Future

from fastcrc.crc32 import iscsi as crc32c
from msgspec.structs import replace

from flyq.backup.creating.checkpoint import PartialCopy
from flyq.backup.directory import CHUNK_BYTES, BackupDirectory, leading_batches
from flyq.backup.manifest import DataFile, PartitionBackup, data_file_name
from flyq.backup.storage import NewFile
from flyq.client.bulk.concurrency import SMALL_BYTES
from flyq.client.bulk.remote import Remote
from flyq.model.errors import CorruptBatch, LogTruncated, NotAvailable
from flyq.model.limits import MIB
from flyq.model.messages.backup import ExportedTopic, ExportRecordsRequest, ExportRecordsResponse
from flyq.model.messages.core import NO_EPOCH
from flyq.protocol import apis
from flyq.records.batch_scan import MAX_OFFSET
from flyq.records.builder import clip_hole
from flyq.records.header import parse_header

FILE_BYTES = 64 * MIB
_MAX_ATTEMPTS = 5


class PartitionCopy:
    """Copies one partition into the backup. Worker threads write chunks and finish files while the copy goes on.

    `cut` is the Raft index of the backup's metadata. The copy includes the marker of every transaction that had ended
    by that index (T12). A worker thread calls `on_file` after it has finished a file.
    """

    def __init__(
        self,
        remote: Remote,
        directory: BackupDirectory,
        workers: Executor,
        topic: ExportedTopic,
        partition: int,
        cut: int,
        on_file: Callable[[PartialCopy], None] | None = None,
    ) -> None:
        self._remote = remote
        self._directory = directory
        self._workers = workers
        self._topic = topic
        self._partition = partition
        self._cut = cut
        self._on_file = on_file
        self._backup = PartitionBackup(0, [])
        self._harmless_horizon = 0
        self._file: NewFile | None = None
        self._pending_write: Future[None] | None = None
        self._pending_finish: Future[None] | None = None
        self._previous_end = 0
        self.extends = False
        """Whether the copy extends the one in the previous manifest. Set it for the backup that is passed to `run`."""
        self.truncated = False
        """Whether the cluster has lost records that were already copied."""
        self.lowest_cut = 0
        """The lowest cut for which the copy is valid. It exceeds `cut` if compaction may have replaced records with
        ones committed after `cut`."""

    def resume(self, state: PartialCopy) -> PartitionBackup:
        """Take the state of an interrupted copy, and return the backup to pass to `run`."""
        self._harmless_horizon, self.lowest_cut = state.harmless_horizon, state.lowest_cut
        self.extends = state.extends
        return state.backup

    async def run(
        self,
        previous: PartitionBackup | None,
        on_progress: Callable[[int], None],
        on_small_rest: Callable[[], None] = lambda: None,
    ) -> PartitionBackup:
        """Extend the earlier backup `previous` if possible, and otherwise copy the whole partition.

        `on_small_rest` is called if all that remains is to wait until a small file is durable.
        """
        try:
            backup = await self._copy(previous, on_progress)
            if backup.files and backup.files[-1].size <= SMALL_BYTES:
                on_small_rest()
            await _wait_for(self._pending_finish)
            return backup
        finally:
            self._abandon_file()

    async def _copy(self, previous: PartitionBackup | None, on_progress: Callable[[int], None]) -> PartitionBackup:
        for _ in range(_MAX_ATTEMPTS):
            backup = replace(previous, files=list(previous.files)) if previous else PartitionBackup(0, [])
            self._backup, self._previous_end = backup, backup.end_offset
            self.extends &= previous is not None and not self.truncated
            try:
                complete = await self._extend(backup, on_progress)
            except LogTruncated:
                complete, self.truncated = False, True
            await self._close_file()
            if complete:
                return backup
            previous = None
        raise NotAvailable(
            f"{self._topic.name}-{self._partition}: tombstones expired during each of {_MAX_ATTEMPTS} attempts to "
            "copy the partition; increase delete.retention.ms"
        )

    async def check_truncation(self, previous: PartitionBackup) -> None:
        """Set `truncated` if the log has lost records that `previous` holds. Call this before a full copy."""
        try:
            await self._read_after(previous, 0)
        except LogTruncated:
            self.truncated = True

    async def _extend(self, backup: PartitionBackup, on_progress: Callable[[int], None]) -> bool:
        """Copy up to the log end. Return False if `backup` must be discarded.

        The log's `tombstone_horizon` is the offset below which tombstones may have expired. `reused_bytes` is the size
        of the files that `backup` keeps from an earlier backup.
        """
        target, reused_bytes = MAX_OFFSET, backup.size
        leader_epoch = NO_EPOCH
        while backup.end_offset < target:
            log, data = await self._read_after(backup, CHUNK_BYTES)
            if log.log_start_offset < backup.start_offset:  # a new leader still has records that the old one deleted
                return False
            backup.start_offset = log.log_start_offset
            while backup.files and backup.files[0].next_offset <= backup.start_offset:
                reused_bytes -= backup.files.pop(0).size
            if not backup.files:
                await self._close_file()
                self._harmless_horizon, backup.transactional = log.tombstone_horizon, False
            # A tombstone that expired before it was copied would leave its key's older value in the backup. Tombstones
            # that had expired when the copy began (below `_harmless_horizon`) had no older values left to copy.
            if log.tombstone_horizon > max(self._harmless_horizon, backup.end_offset):
                return False
            # If compaction has removed most records of the reused files, start again to get a much smaller backup.
            if reused_bytes > 2 * (log.log_size + FILE_BYTES):
                return False
            self._harmless_horizon = min(self._harmless_horizon, log.tombstone_horizon)
            if log.leader_epoch != leader_epoch:  # a new leader may hold the needed markers at higher offsets
                target, leader_epoch = MAX_OFFSET, log.leader_epoch
            # Compaction may have removed a record in favour of a newer one below `compactable_to`, so copy that far.
            target = max(min(target, log.log_end_offset), log.compactable_to)
            if data:
                backup.transactional |= log.transactional
                self.lowest_cut = max(self.lowest_cut, log.lowest_cut)
                await self._append(backup, data)
                on_progress(len(data))
        return True

    async def _read_after(self, backup: PartitionBackup, max_bytes: int) -> tuple[ExportRecordsResponse, memoryview]:
        epoch = backup.files[-1].last_epoch if backup.files else NO_EPOCH
        request = ExportRecordsRequest(
            self._topic.topic_id, self._partition, backup.end_offset, max_bytes, last_epoch=epoch, cut=self._cut
        )
        return await self._remote.call_leader(self._topic.name, apis.EXPORT_RECORDS, request)

    async def _append(self, backup: PartitionBackup, data: memoryview) -> None:
        first, offset = parse_header(data), backup.end_offset
        if not backup.files:
            offset = min(offset, first.base_offset)
            self.extends &= offset >= self._previous_end  # otherwise a standby may end inside this batch
        elif first.is_hole and first.base_offset < offset:
            # A hole is an empty batch that covers removed offsets. Drop the part that the backup already covers.
            data = memoryview(clip_hole(first, offset) + data[first.size :])
        chunk = leading_batches(data, offset, check_crc=True)
        if len(chunk.data) != len(data):
            raise CorruptBatch(f"{self._topic.name}-{self._partition}: invalid batch at offset {chunk.next_offset}")
        if self._file is None or backup.files[-1].size >= min(FILE_BYTES, self._directory.file_bytes):
            await self._close_file()
            name = data_file_name(self._topic.topic_id, self._partition, offset)
            self._file = self._directory.open_new(name)
            backup.files.append(DataFile(name, offset, offset, first.max_timestamp))
        entry = backup.files[-1]
        entry.next_offset, entry.last_epoch = chunk.next_offset, chunk.last_epoch
        entry.size += len(data)
        entry.crc32c = crc32c(data, entry.crc32c)
        await self._wait_for_write()
        self._pending_write = self._workers.submit(self._file.append, data)

    async def _wait_for_write(self) -> None:
        await _wait_for(self._pending_write)

    async def _close_file(self) -> None:
        if self._file is not None:
            await self._wait_for_write()
            await _wait_for(self._pending_finish)
            file, backup = self._file, replace(self._backup, files=list(self._backup.files))
            state = PartialCopy(backup, self._harmless_horizon, self.lowest_cut, self.extends)
            self._pending_finish = self._workers.submit(self._finish, file, state)
            self._pending_finish.add_done_callback(lambda _: file.close())  # in case it is cancelled before it starts
            self._file = None

    def _finish(self, file: NewFile, state: PartialCopy) -> None:
        file.finish()
        if self._on_file is not None and state.backup.files:
            self._on_file(state)

    def _abandon_file(self) -> None:
        """Close the file of a failed or cancelled copy without syncing it, as soon as no worker uses it."""
        file, self._file = self._file, None
        if file is None:
            return
        if self._pending_write is None:
            file.close()
        else:
            self._pending_write.add_done_callback(lambda _: file.close())


async def _wait_for(work: Future[None] | None) -> None:
    if work is not None:
        await asyncio.wrap_future(work)
