"""Removes the objects of deleted records from the remote store (U9)."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection
from functools import partial
from typing import NamedTuple

from flyq.host.concurrency.pacing import Paced
from flyq.host.remote_store.object_store import StoreUnavailable
from flyq.metadata.commands.commands import Command
from flyq.metadata.commands.remote_commands import DropRemoteLog
from flyq.metadata.image.image import MetadataImage
from flyq.model.errors import FlyqError
from flyq.model.ids import PartitionId
from flyq.model.remote_log import RemoteLog
from flyq.remote.checked_store import CheckedStore

_log = logging.getLogger("flyq.remote")

_POLL_SECONDS = 1.0
_PREFIXES_AT_ONCE = 4
_LISTED_PER_SECOND = 100
"""A prefix with many objects is listed less often."""
_ORPHAN_SECONDS = 6 * 3600.0
"""A prefix is listed this often even if its start stays, because an upload can take effect after it has timed out."""


class _Listing(NamedTuple):
    start: int
    next_at: float
    orphans_at: float


class Remover:
    """A leader removes what is below its log start, and the controller empties the prefixes of retired logs.

    `obstacle` returns why this broker must not remove objects, or an empty string.

    Attributes:
        problem: Why objects cannot be removed, or an empty string.
    """

    def __init__(
        self,
        store: CheckedStore,
        image: Callable[[], MetadataImage],
        propose: Callable[[Command], Awaitable[object]],
        is_controller: Callable[[], bool],
        obstacle: Callable[[], Awaitable[str]],
    ) -> None:
        self._store = store
        self._image = image
        self._propose = propose
        self._is_controller = is_controller
        self._obstacle = obstacle
        self._listings: dict[str, _Listing] = {}
        self._abandoned: set[tuple[str, int | None]] = set()
        self.problem = ""

    def abandoned(self, prefix: str, start: int | None) -> None:
        """Repeat a removal that may have ended before an upload did. `start` is None if the remote log is retired."""
        self._abandoned.add((prefix, start))

    async def run(self, led: Callable[[], Collection[PartitionId]]) -> None:
        """Run until cancelled. `led` returns the tiered partitions that this broker leads."""
        while True:
            await asyncio.sleep(_POLL_SECONDS)
            self._report(await self._obstacle() or await self._poll(led()))

    def _report(self, reason: str) -> None:
        problem = reason and f"objects are not removed from the remote store: {reason}"
        if problem and not self.problem:
            _log.warning("%s", problem)
        self.problem = problem

    async def _poll(self, led: Collection[PartitionId]) -> str:
        """Return the first problem, if any. A prefix that fails does not keep others from their turn."""
        remote, now = self._image().remote, asyncio.get_running_loop().time()
        logs = [log async for partition in Paced(led) if (log := remote.logs.get(partition)) and log.start]
        self._listings = {log.prefix: self._listings[log.prefix] for log in logs if log.prefix in self._listings}
        jobs: list[Callable[[], Awaitable[None]]] = [partial(self._trim, log) for log in logs if self._is_due(log, now)]
        jobs += [partial(self._remove_abandoned, *entry) for entry in self._abandoned]
        if self._is_controller():
            jobs += [partial(self._empty_retired, *entry) for entry in remote.retired.items()]
        problems = []

        async def run_jobs() -> None:
            while jobs:
                try:
                    await jobs.pop()()
                except (StoreUnavailable, FlyqError) as error:
                    problems.append(str(error))
                    if self._store.problem:
                        return

        await asyncio.gather(*(run_jobs() for _ in range(_PREFIXES_AT_ONCE if jobs else 0)))
        return problems[0] if problems else ""

    def _is_due(self, log: RemoteLog, now: float) -> bool:
        last = self._listings.get(log.prefix)
        return last is None or now >= (last.next_at if log.start > last.start else last.orphans_at)

    async def _trim(self, log: RemoteLog) -> None:
        await self._store.remove_deleted(log.prefix, log.start)
        now = asyncio.get_running_loop().time()
        next_at = now + log.object_count / _LISTED_PER_SECOND
        self._listings[log.prefix] = _Listing(log.start, next_at, now + _ORPHAN_SECONDS)

    async def _remove_abandoned(self, prefix: str, start: int | None) -> None:
        self._abandoned.discard((prefix, start))  # first, because another upload can end during the removal
        try:
            await self._store.remove_deleted(prefix, start)
        except StoreUnavailable:
            self.abandoned(prefix, start)
            raise

    async def _empty_retired(self, partition: PartitionId, prefix: str) -> None:
        await self._store.remove_deleted(prefix, None)
        await self._propose(DropRemoteLog(*partition, prefix))
