"""Create and remove partition directories as the metadata changes, retrying when the disk was full.

Changes are batched where possible and run in metadata order, so a recreated topic never sees its old directories.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import partial

from flyq.host.concurrency.tasks import report_failure
from flyq.metadata.image.delta import Delta, merge_deltas
from flyq.model.errors import (
    CorruptLog,
    CorruptState,
    FlyqError,
    ForeignFolder,
    PartitionOffline,
    StorageFailed,
    StorageFull,
)
from flyq.model.ids import PartitionId, TopicPartition
from flyq.model.settings.topic_config import TopicConfig
from flyq.replica.context import ReplicaContext
from flyq.replica.partition import Partition
from flyq.storage.files.failures import is_disk_failure
from flyq.storage.files.identity import PartitionIdentity
from flyq.storage.flush_policy import needs_unflushed_marker
from flyq.storage.log.log import Log

_log = logging.getLogger("flyq.replica")

NO_INTACT_RECORDS_ERRORS = (CorruptLog, CorruptState, ForeignFolder, PartitionOffline)
"""The errors of `LogDirectories.accept_loss` which mean that no part of the damaged log can be opened."""
LogSpecs = Sequence[tuple[PartitionIdentity, TopicConfig]]
_ApplyDelta = Callable[[Delta], Awaitable[None]]

CREATE_BATCH_SIZE = 64
"""Directories to create per batch. A batch needs fewer fsyncs than one-by-one creation, but fails as a whole."""


def split_in_half(partitions: Sequence[PartitionId]) -> tuple[Sequence[PartitionId], Sequence[PartitionId]]:
    """Split a batch that failed, so that one bad directory does not affect the other partitions."""
    middle = len(partitions) // 2
    return partitions[:middle], partitions[middle:]


class LogDirectories:
    """The partition directories of one broker. Only a disk failure is fatal; other errors are reported and retried."""

    def __init__(self, context: ReplicaContext) -> None:
        self._context = context
        self._to_remove: dict[PartitionId, str] = {}
        """Partitions whose removal failed, with the reason."""
        self.in_doubt: set[PartitionId] = set()
        """Partitions whose removal waits for a comparison with the leader's log (A11)."""
        self._purge_error = ""
        self.quarantined: list[str] = []
        """The partition directories that are in `quarantine/` or still have to be moved there."""

    @property
    def removal_errors(self) -> list[str]:
        """Why directories of deleted partitions are still on disk."""
        return list(dict.fromkeys(filter(None, (*self._to_remove.values(), self._purge_error))))

    def _handle_error(self, error: FlyqError) -> FlyqError:
        """Stop the broker if the disk has failed. Return the error to report for the partition."""
        if is_disk_failure(error):
            self._context.on_fatal(error)
        elif isinstance(error.__cause__, OSError) and not isinstance(error, StorageFull):
            return PartitionOffline(str(error.__cause__))
        return error

    async def _attempt(self, job: Callable[[], None]) -> FlyqError | None:
        """Run `job` and return its error, if any. Raises `StorageFailed` if the disk has failed."""
        try:
            await self._context.run(job)
        except FlyqError as error:
            if is_disk_failure(error):
                raise
            return self._handle_error(error)
        return None

    async def create(self, specs: LogSpecs) -> Mapping[PartitionId, Log] | FlyqError:
        """Create empty logs, all or none. Return the logs or the error."""
        logs = self._context.logs
        try:
            created_logs = await self._context.run(logs.create_many, specs)
            created = {log.identity.partition_id: log for log in created_logs}
            await self.mark_unflushed(created)
        except FlyqError as error:
            return self._handle_error(error)
        return created

    async def mark_unflushed(self, opened: Mapping[PartitionId, Log]) -> None:
        """Add the logs with flush.policy `interval` or `os` to the `unflushed` marker file, before any append (B3).

        The file lists the logs that may lose acknowledged records in a power failure.
        """
        marked = [p for p, log in opened.items() if needs_unflushed_marker(log.config.flush_policy)]
        if marked:
            await self._context.run(self._context.logs.mark_unflushed, marked)

    async def unmark_flushed(self, opened: Mapping[PartitionId, Log]) -> None:
        """Flush the logs whose flush.policy is now `group`, and remove them from the `unflushed` marker file (B3)."""
        listed = self._context.logs.incarnation_tracker.unflushed.partitions
        stale = [p for p, log in opened.items() if p in listed and not needs_unflushed_marker(log.config.flush_policy)]
        for partition in stale:
            await self._context.run(opened[partition].sync)
        if stale:
            await self._context.run(self._context.logs.unmark_unflushed, stale)

    async def remove(self, partitions: Sequence[PartitionId]) -> None:
        """Delete directories; `retry` handles those that cannot be deleted now. Raises `StorageFailed`."""
        if not partitions:
            return
        try:
            await self._context.run_freeing(partial(self._context.logs.remove, *partitions), self._context.run)
        except FlyqError as error:
            if is_disk_failure(error):
                raise
            if len(partitions) > 1 and not isinstance(error, StorageFull):
                for half in split_in_half(partitions):
                    await self.remove(half)
                return
            reason = f"partition {partitions[0]}: {self._handle_error(error).message}"
            if partitions[0] not in self._to_remove:
                _log.warning("cannot delete %s", reason)
            self._to_remove.update(dict.fromkeys(partitions, reason))
        else:
            self.cancel_removal(partitions)

    def removal_pending(self, partition: PartitionId) -> bool:
        """Whether this partition's directory will be deleted later."""
        return partition in self._to_remove or partition in self.in_doubt

    def cancel_removal(self, partitions: Iterable[PartitionId]) -> None:
        """Stop retrying the removal of these partitions."""
        for partition in partitions:
            self._to_remove.pop(partition, None)

    async def purge(self) -> None:
        """Finish the directory deletions that an earlier run of the broker began. Raises `StorageFailed`."""
        error = await self._attempt(self._context.logs.purge)
        self._purge_error = error.message if error else ""

    async def quarantine(self, partitions: Iterable[PartitionId]) -> None:
        """Move directories to `quarantine/` and refresh `quarantined`. Raises `StorageFailed`."""
        logs = self._context.logs
        if error := await self._attempt(partial(logs.quarantine, *partitions)):
            _log.warning("cannot move partition directories to quarantine/: %s", error.message)
        try:
            self.quarantined = await self._context.run(logs.quarantined)
        except OSError as list_error:
            self.quarantined = [str(list_error)]

    async def retry(self) -> None:
        """Retry failed deletions, and notice changes in `quarantine/` and `set-aside/`. Raises `StorageFailed`."""
        await self.remove(list(self._to_remove))
        if self._purge_error:
            await self.purge()
        if self.quarantined:
            await self.quarantine(())
        if self._context.logs.unacknowledged_tails:
            await self._context.run(self._context.logs.refresh_tails)

    async def clear_redundant_tails(self, replicas: Iterable[Partition]) -> None:
        """Stop reporting the tails whose batches are all in their partitions (F10). Raises `StorageFailed`."""
        manager = self._context.logs
        if manager.unacknowledged_tails:
            logs = [partition.log for partition in replicas if partition.replica.agrees_with_leader]
            for tail in await self._context.run_maintenance(manager.clear_redundant_tails, logs):
                _log.info("%s-%d has every record in %s, which can be deleted", tail.topic, tail.partition, tail.path)

    async def record_creation_times(self, created_ms: Mapping[int, int]) -> None:
        """Add the topic's creation time to each `partition.meta` that lacks it. `created_ms` is keyed by topic id.

        Raises `StorageFailed`. Other errors are only logged, and the broker tries again when it next starts.
        """
        if error := await self._attempt(partial(self._context.logs.record_creation_times, created_ms)):
            _log.warning("cannot update partition.meta: %s", error.message)

    async def accept_loss(self, partition: PartitionId, topic: str, config: TopicConfig) -> Log | FlyqError:
        """Open the intact prefix of a damaged replica for unclean recovery (M5). Return the log or the error.

        An error in `NO_INTACT_RECORDS_ERRORS` is final. After any other error, the caller must retry.
        """
        name = TopicPartition(topic, partition.partition)
        try:
            log = await self._context.run(self._context.logs.accept_loss, partition, topic, config)
            await self.mark_unflushed({partition: log})
        except StorageFailed as error:
            self._context.on_fatal(error)
            return error
        except FlyqError as error:
            _log.error("the damaged replica of partition %s cannot be served: %s", name, error.message)
            return error
        _log.warning("partition %s was recovered up to offset %d, where the damage begins", name, log.log_end_offset)
        return log

    async def set_aside(self, partition: PartitionId, topic: str) -> bool:
        """Move a damaged replica that is no longer needed to `set-aside/` (S4). Return False if that failed."""
        name = TopicPartition(topic, partition.partition)
        try:
            moved_to = await self._context.run(self._context.logs.set_aside, partition)
        except FlyqError as error:
            _log.warning("partition %s cannot be set aside yet: %s", name, self._handle_error(error).message)
            return False
        self._context.damaged_replicas += 1
        _log.warning("the damaged replica of partition %s was moved to %s and will be replicated again", name, moved_to)
        return True


class DirectoryChangeQueue:
    """Holds metadata deltas until `run` applies them, and calls `on_done` after each."""

    def __init__(self, on_done: Callable[[], None], on_fatal: Callable[[FlyqError], None]) -> None:
        self._on_done = on_done
        self._on_fatal = on_fatal
        self._queue: asyncio.Queue[Delta] = asyncio.Queue()

    def put(self, delta: Delta) -> None:
        """Queue a delta."""
        self._queue.put_nowait(delta)

    async def all_done(self) -> None:
        """Wait until every queued delta has been applied."""
        await self._queue.join()

    async def run(self, apply_delta: _ApplyDelta) -> None:
        """Apply deltas in order, merged where possible, until cancelled."""
        while True:
            await self._apply_queued(apply_delta)

    async def _apply_queued(self, apply_delta: _ApplyDelta) -> None:
        deltas = [await self._queue.get()]
        while not self._queue.empty():
            deltas.append(self._queue.get_nowait())
        for delta in merge_deltas(deltas, CREATE_BATCH_SIZE):
            await self._try_apply(apply_delta, delta)
            self._on_done()
        for _ in deltas:
            self._queue.task_done()
        self._on_done()

    async def _try_apply(self, apply_delta: _ApplyDelta, delta: Delta) -> None:
        try:
            await apply_delta(delta)
        except StorageFailed as error:
            self._on_fatal(error)
        except FlyqError as error:
            _log.error("cannot apply a metadata change: %s", error.message)
        except Exception as error:  # a bug must not stop the changes that come after
            report_failure("flyq-deltas", error, "cannot apply a metadata change")
