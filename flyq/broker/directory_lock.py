"""Lock the data directory at startup, even on a full disk."""

from __future__ import annotations

import contextlib
import secrets

from flyq.broker.settings import BrokerSettings
from flyq.host.clock import Clock
from flyq.host.descriptors import descriptor_budget
from flyq.host.filesystem import FileSystem
from flyq.model.errors import StorageFull
from flyq.storage.datadir.directory import read_directory_meta
from flyq.storage.datadir.disk_reserve import DiskReserve
from flyq.storage.files.file_cache import FileCache
from flyq.storage.manager import LogManager


def lock_with_room(fs: FileSystem, clock: Clock, settings: BrokerSettings, room: DiskReserve) -> tuple[str, LogManager]:
    """The cluster's id and the logs, locked. Waits for the disk. S7: a disk that was filled must not keep the broker
    from starting, or nobody could delete anything."""
    try:
        opened = _lock(fs, clock, settings)
    except StorageFull:
        if not room.make_room():
            raise
        opened = _lock(fs, clock, settings)
    with contextlib.suppress(OSError):  # the look is taken again soon, and tells
        room.look()
    return opened


def _lock(fs: FileSystem, clock: Clock, settings: BrokerSettings) -> tuple[str, LogManager]:
    cluster_id = settings.cluster_id
    if not cluster_id:
        meta = read_directory_meta(fs, settings.data_dir)
        cluster_id = meta.cluster_id if meta is not None else secrets.token_hex(8)
    budget = descriptor_budget(settings.open_segment_files)
    cache = FileCache(budget.reading, appending=budget.appending)
    logs = LogManager(fs, settings.data_dir, cluster_id, clock, cache, broker_id=settings.broker_id)
    logs.lock()
    return cluster_id, logs
