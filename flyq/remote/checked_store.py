"""Changes the remote store only while it has the cluster's marker (U1), and removes only what was deleted (U9)."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable, Iterable

from flyq.host.filesystem import Buffer
from flyq.host.remote_store.object_store import ObjectStore, StoreUnavailable
from flyq.model.remote_description import description_names
from flyq.model.remote_log import RemoteObject, object_end, object_name
from flyq.remote.eviction import StoreStatus
from flyq.remote.marker import MarkerLost, marker_error

NO_STORE = "this broker has no storage.remote_url"
_CHECK_VALID_SECONDS = 1.0
_CHECK_SECONDS = 20.0
"""Shorter than other requests' deadline, so that health reports a store that hangs within 30 s."""
OUTAGE_SECONDS = 2.0
"""Checks must fail for this long, so that one failed request is not an outage."""
_REMOVALS_AT_ONCE = 8


def deleted_objects(prefix: str, names: Iterable[str], start: int | None) -> list[str]:
    """Return the objects that end at or below `start`, or all if that is None. Other files stay."""
    ends = ((name, object_end(prefix, name)) for name in names)
    return [name for name, end in ends if end is not None and (start is None or end <= start)]


class CheckedStore:
    """Methods raise `StoreUnavailable`. `store` is None on a broker without one, for which that is an outage.

    Attributes:
        problem: Why the last check of the marker failed, or an empty string.
        is_unreachable: Whether the checks keep failing, and none has found that the store lacks the marker (U15).
    """

    def __init__(self, store: ObjectStore | None, store_id: Callable[[], str]) -> None:
        self._store = store
        self._store_id = store_id
        self._lock = asyncio.Lock()
        self._checked_at = float("-inf")
        self._outage_at: float | None = None
        """While checks fail, the time from which that counts as an outage."""
        self.problem = ""
        self.is_unreachable = False

    @property
    def status(self) -> StoreStatus:
        if self.is_unreachable:
            return StoreStatus.UNREACHABLE
        return StoreStatus.FAILING if self.problem else StoreStatus.AVAILABLE

    async def check(self, max_age: float = _CHECK_VALID_SECONDS) -> ObjectStore:
        """Check the marker, or repeat the result of a request that was sent at most `max_age` seconds ago."""
        loop = asyncio.get_running_loop()
        oldest = loop.time() - max_age
        if self._store is None:
            self.problem, self.is_unreachable = NO_STORE, True
            raise StoreUnavailable(NO_STORE)
        if self._checked_at <= oldest:
            async with self._lock:
                if self._checked_at <= oldest:
                    sent_at = loop.time()
                    self._note(await marker_error(self._store, self._store_id(), _CHECK_SECONDS), sent_at, loop.time())
        if self.problem:
            raise StoreUnavailable(self.problem)
        return self._store

    def _note(self, error: StoreUnavailable | None, sent_at: float, now: float) -> None:
        if error is None:
            self._outage_at = None
        elif isinstance(error, MarkerLost):
            self._outage_at = float("inf")
        elif self._outage_at is None:
            self._outage_at = sent_at + OUTAGE_SECONDS
        self.problem = str(error or "")
        self.is_unreachable = self._outage_at is not None and now >= self._outage_at
        self._checked_at = now if error else sent_at  # those who have waited for a timeout need not wait for another

    def forget(self) -> None:
        """Discard the last check, because the cluster has recorded another store."""
        self._note(None, float("-inf"), float("-inf"))

    async def put(self, name: str, data: Buffer) -> None:
        """Store an object durably. The second check notices a mount that was lost after the first."""
        await (await self.check()).put(name, data)
        await self.check(0)

    async def replace(self, prefix: str, row: RemoteObject, data: Buffer) -> None:
        """U18: store a recorded object again. What a crash leaves is named like an orphan, so that U9 removes it."""
        orphan = row._replace(token=secrets.randbits(63))
        await (await self.check(0)).replace(object_name(prefix, row), data, object_name(prefix, orphan))

    async def remove_deleted(self, prefix: str, start: int | None) -> None:
        """Remove the `deleted_objects` under `prefix`, and its descriptions too if `start` is None.

        A second listing notices a store that ignores removals.
        """
        if await self._remove_listed(prefix, start) and await self._remove_listed(prefix, start):
            raise StoreUnavailable(f"{prefix} still has objects that were removed")

    async def _remove_listed(self, prefix: str, start: int | None) -> int:
        count = 0
        async for page in (await self.check()).pages(prefix):
            names = deleted_objects(prefix, page, start)
            names += (name for name in description_names(prefix) if start is None and name in page)
            for first in range(0, len(names), _REMOVALS_AT_ONCE):
                store = await self.check()
                removals = map(store.remove, names[first : first + _REMOVALS_AT_ONCE])
                for error in await asyncio.gather(*removals, return_exceptions=True):
                    if error is not None:
                        raise error
            count += len(names)
            await asyncio.sleep(0)
        await self.check(0)  # an empty listing means nothing in another store
        return count
