"""The backup methods of `Admin`. Blocking I/O runs in worker threads.

`Admin` imports this module on first use, so that other clients start faster.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from dataclasses import replace

from flyq.backup import catalog
from flyq.backup.creating.create import BackupRun
from flyq.backup.directory import BackupDirectory
from flyq.backup.from_store.manifest import StoreOptions
from flyq.backup.info import BackupInfo
from flyq.backup.restoring.fallback import fallback_advice
from flyq.backup.restoring.plan import RestoreOptions
from flyq.backup.restoring.steps import Choice, Reporter, damage_error, open_restore, store_request
from flyq.backup.retention import Retention
from flyq.client.bulk.remote import Remote
from flyq.client.cluster.cluster import Cluster
from flyq.client.events import log
from flyq.host.clock import SystemClock
from flyq.model.errors import CorruptState, FlyqError
from flyq.model.settings.config_input import normalize_topic_config


async def create(
    cluster: Cluster,
    location: str,
    keep: int | None,
    keep_for_ms: int | None,
    *,
    full: bool,
    take_over: bool,
    erase_deleted: bool,
) -> BackupInfo:
    remote, retention = Remote(cluster), Retention(keep, keep_for_ms)
    async with opened(location, write=True) as directory:
        job = await asyncio.to_thread(
            BackupRun,
            remote,
            directory,
            _ignore,
            full=full,
            retention=retention,
            take_over=take_over,
            erase_deleted=erase_deleted,
        )
        manifest = await job.run(SystemClock().wall_ms())
    removed = tuple(backup.backup_id for backup in job.removed)
    return replace(catalog.describe(manifest), warnings=tuple(job.warnings), removed=removed)


async def list_backups(location: str) -> list[BackupInfo]:
    errors: list[FlyqError] = []
    async with opened(location) as directory:
        backups = await asyncio.to_thread(lambda: list(catalog.list_backups(directory, errors.append)))
    if errors:
        raise errors[0]
    return backups


async def verify(location: str, backup_id: str | None) -> BackupInfo:
    async with opened(location) as directory:
        manifest = await asyncio.to_thread(directory.read_backup, backup_id)
        if problems := await asyncio.to_thread(directory.problems, manifest.files(), _ignore):
            advice = await asyncio.to_thread(fallback_advice, directory, manifest, problems)
            raise damage_error(list(problems.values()), advice)
        if backup_id is not None:
            await asyncio.to_thread(catalog.update_guest, directory, manifest)
        return catalog.describe(manifest)


async def restore(
    cluster: Cluster, location: str, backup_id: str | None, options: RestoreOptions, store: StoreOptions
) -> list[str]:
    options = options._replace(configs=normalize_topic_config(options.configs))
    options.check()
    request = store_request(options.topics or (), options, store, names_backup=backup_id is not None)

    def choose() -> Choice:
        if backup_id is None:
            manifest, warnings = catalog.default_backup(directory)
        else:
            manifest, warnings = directory.read_backup(backup_id), []
        for name in options.topics or ():
            if name not in manifest.partitions:
                raise catalog.missing_topic(directory, manifest, name)
        return Choice(manifest, options, warnings)

    async with opened(location) as directory:
        steps = await asyncio.to_thread(open_restore, directory, choose, request, Reporter())
        plan, job = await steps.run(lambda: contextlib.nullcontext(cluster))
    if job.failures:
        details = "; ".join(f"{name}: {message}" for name, message in sorted(job.failures.items())[:3])
        raise CorruptState(f"{len(job.failures)} standby topic(s) did not follow the backup: {details}")
    return plan.warnings + job.warnings


@contextlib.asynccontextmanager
async def opened(
    location: str, *, write: bool = False, on_retry: Callable[[str], None] = log.warning
) -> AsyncIterator[BackupDirectory]:
    """Open a location without blocking the event loop."""
    directory = BackupDirectory(location, on_retry)
    with contextlib.ExitStack() as stack:
        stack.callback(directory.storage.stop_retrying)
        if directory.storage.has_lock:  # a thread could take the lock after this task is cancelled
            stack.enter_context(directory.opened(write=write))
        else:
            await asyncio.to_thread(stack.enter_context, directory.opened(write=write))
        yield directory


def _ignore(size: int) -> None:
    pass
