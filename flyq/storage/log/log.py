"""The log of one partition: segments, indexes, epochs, recovery; see the parts it is put together from.

Threads: one owner calls `append`, `ready_to_append`, `read(cached_only=True)`, `mark_flushed` and the properties on the
event loop. Everything else blocks and runs in a worker; what changes the log (`prepare_append`, `begin_epoch`,
`truncate_to`, `reset_to`, `swap`, `close`, `delete`) while the owner keeps appends parked. `sync` runs beside appends,
a pass of compaction and reads beside anything.
"""

from __future__ import annotations

from flyq.host.clock import Clock
from flyq.host.filesystem import FileSystem
from flyq.model.errors import ForeignFolder
from flyq.model.topic_config import TopicConfig
from flyq.storage.datadir.directory_names import NEW_SUFFIX, removed_name
from flyq.storage.files.failures import is_full, storage_error
from flyq.storage.files.file_cache import FileCache
from flyq.storage.files.identity import META_FILE, PartitionIdentity, check_identity, encode_identity
from flyq.storage.files.log_types import RecoveryPoint
from flyq.storage.log.log_change import LogChange
from flyq.storage.log.log_compact import LogCompact
from flyq.storage.log.log_read import LogRead
from flyq.storage.log.log_state import STATE_FILE, LogState, encode_state
from flyq.storage.log.log_upkeep import LogUpkeep
from flyq.storage.log.recovery import Recovery
from flyq.storage.producers.snapshot import snapshot_path
from flyq.storage.segment.segment import LOG_SUFFIX, stem_of


class Log(LogRead, LogChange, LogUpkeep, LogCompact):
    """An append-only log of record batches in a folder. Made by `create` or `open`."""

    @classmethod
    def create(
        cls,
        fs: FileSystem,
        folder: str,
        identity: PartitionIdentity,
        config: TopicConfig,
        clock: Clock,
        *,
        cache: FileCache | None = None,
    ) -> Log:
        """Make the folder and an empty log at offset 0; both are durable, or there is no folder. Raises
        `ForeignFolder` when there is one, `StorageFull`, `StorageFailed`."""
        if fs.exists(folder):
            raise ForeignFolder(f"{folder} exists already; it is not touched", {"folder": folder})
        draft = folder + NEW_SUFFIX
        try:
            fs.remove_tree(draft)
            fs.make_dirs(draft)
            contents = ((META_FILE, encode_identity(identity)), (STATE_FILE, encode_state(LogState())))
            for name, data in (*contents, (stem_of("", 0)[1:] + LOG_SUFFIX, b"")):
                file = fs.open_append(f"{draft}/{name}", exclusive=True)
                try:
                    if data:  # the empty log file needs only its name
                        if file.append([data]) != len(data):
                            raise OSError(28, "short write", file.path)
                        file.sync()
                finally:
                    file.close()
            fs.sync_dir(draft)
            fs.rename(draft, folder)
            fs.sync_dir(folder.rpartition("/")[0] or ".")
        except OSError as error:
            raise storage_error(error, f"creating {folder}") from error
        return cls.open(fs, folder, identity, config, clock, recovery=RecoveryPoint(), cache=cache)

    @classmethod
    def open(
        cls,
        fs: FileSystem,
        folder: str,
        identity: PartitionIdentity,
        config: TopicConfig,
        clock: Clock,
        *,
        recovery: RecoveryPoint,
        cache: FileCache | None = None,
        names_durable: bool = False,
    ) -> Log:
        """Open and recover (S4); `report` says what was found. `names_durable`: a sync has covered
        the folder since an earlier process changed it. Raises `ForeignFolder`, `CorruptLog` (details: folder, offset,
        reason; the log's data is unchanged then), `StorageFull`, `StorageFailed`."""
        cache = FileCache() if cache is None else cache
        try:
            check_identity(fs, folder, identity)
            opening = Recovery(
                fs, folder, identity.partition, config, clock, cache, recovery, names_durable=names_durable
            )
            found = opening.run()
        except OSError as error:
            raise storage_error(error, f"opening {folder}") from error
        return cls(
            fs,
            folder,
            identity,
            config,
            clock,
            cache,
            found.epochs,
            found.state,
            found.segments,
            found.report,
            found.producers,
        )

    def close(self, clean: bool) -> None:
        """Worker: close the files; idempotent. With `clean` everything is flushed first, and index entries are kept
        for a quick start; the caller saves `recovery_point`. Raises `StorageFailed` (the files are closed then), also
        for a failure that was met before: such a log is never closed cleanly (S3)."""
        with self._lock:
            if self._closed:
                return
            try:
                if clean and self._failure is not None:
                    raise self._failure
                if clean:
                    self._sync_active()
                    self._flushed = self._end
                    self._write_journal(1)
                    self._save_producers()
            finally:
                self._closed = True
                self._release()

    def delete(self) -> None:
        """Worker: close and remove the folder. Durable after the rename that comes first. Raises `StorageFailed`."""
        with self._lock:
            self._closed = True
            self._release()
            try:
                parent, slash, name = self.folder.rpartition("/")
                removed = parent + slash + removed_name(name, self.identity.topic_id)
                self._fs.remove_tree(removed)
                self._fs.rename(self.folder, removed)
                self._fs.sync_dir(parent or ".")
                self._fs.remove_tree(removed)
            except OSError as error:
                self._fail(error, "deleting the log")

    def _save_producers(self) -> None:
        """A snapshot at the end saves the next start a scan; without room on the disk it scans."""
        if self._fs.exists(snapshot_path(self.folder, self._end)):
            return
        try:
            self._write_producers()
        except OSError as error:
            if not is_full(error):
                self._fail(error, "writing the producer snapshot")

    def _release(self) -> None:
        for segment in (*self._segments, *(segment for segment, _ in self._deleted)):
            segment.retire()
