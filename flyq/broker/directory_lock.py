"""Lock the data directory at startup, even on a full disk."""

from __future__ import annotations

import contextlib
import secrets
from typing import NamedTuple

from flyq.broker.cluster.voter_check import stored_image
from flyq.broker.settings import BrokerSettings
from flyq.host.clock import Clock
from flyq.host.descriptors import descriptor_budget
from flyq.host.filesystem import FileSystem
from flyq.model.errors import CorruptState, StorageFull
from flyq.model.messages.backup import Lineage
from flyq.raft.store.offline import is_full_member, mark_copied
from flyq.storage.datadir.directory import DIRECTORY_META, read_directory_meta, translate_os_errors
from flyq.storage.datadir.disk_reserve import DiskReserve
from flyq.storage.files.file_cache import FileCache
from flyq.storage.manager import LogManager


class LockedDirectory(NamedTuple):
    """A data directory that this process has locked, and what it says about the broker."""

    cluster_id: str
    logs: LogManager
    lineage: Lineage | None


def lock_data_directory(
    fs: FileSystem, clock: Clock, settings: BrokerSettings, disk_reserve: DiskReserve
) -> tuple[str, LogManager]:
    """Lock the data directory, and return the cluster id and the log manager. Blocks.

    On a full disk, delete the file that reserves disk space and retry, because a broker that cannot start cannot delete
    old data to free space (S7).
    """
    try:
        opened = _lock(fs, clock, settings)
    except StorageFull:
        if not disk_reserve.make_room():
            raise
        opened = _lock(fs, clock, settings)
    with contextlib.suppress(OSError):  # the periodic disk check reports the error
        disk_reserve.remove_test_files()
        disk_reserve.refresh()
    return opened


def _lock(fs: FileSystem, clock: Clock, settings: BrokerSettings) -> tuple[str, LogManager]:
    cluster_id = settings.cluster_id
    if not cluster_id:
        meta = read_directory_meta(fs, settings.data_dir)
        cluster_id = meta.cluster_id if meta is not None else secrets.token_hex(8)
    budget = descriptor_budget(settings.open_segment_files)
    cache = FileCache(budget.reading, appending=budget.appending)
    logs = LogManager(fs, settings.data_dir, cluster_id, clock, cache, broker_id=settings.broker_id)
    record_first_start(fs, settings.data_dir, cluster_id, settings.broker_id)
    logs.lock()
    return cluster_id, logs


def record_first_start(fs: FileSystem, data_dir: str, cluster_id: str, broker_id: int) -> None:
    """On a new broker's first start, record whether `cluster grow` copied its Raft log from another broker (RF22).

    Releases up to 0.3.0 wrote such directories.
    The copied files look like those of any follower, and only the absence of `flyq.meta` shows that the broker is new.
    Call this before locking the data directory, because the first lock creates that file.
    """
    raft_dir = f"{data_dir}/raft"
    # Damaged or missing files are ignored here, because Raft reports them when it starts and says how to repair them.
    with translate_os_errors(f"opening {raft_dir}", data_dir), contextlib.suppress(CorruptState, FileNotFoundError):
        if not fs.exists(f"{data_dir}/{DIRECTORY_META}") and is_full_member(fs, raft_dir):
            brokers = stored_image(fs, raft_dir, cluster_id).brokers
            if brokers and broker_id not in brokers:  # only other brokers are registered, so the log is a copy
                mark_copied(fs, raft_dir)
