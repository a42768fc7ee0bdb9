"""Changes the remote store only while it has the cluster's marker (U1), and removes only what was deleted (U9)."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from flyq.host.filesystem import Buffer
from flyq.host.object_store import ObjectStore, StoreUnavailable
from flyq.model.remote_log import object_end
from flyq.remote.marker import check_marker

NO_STORE = "this broker has no storage.remote_url"
_CHECK_VALID_SECONDS = 1.0
_REMOVALS_AT_ONCE = 8


def deleted_objects(prefix: str, names: Sequence[str], start: int | None) -> list[str]:
    """Return the objects that end at or below `start`, or all if that is None. Other files stay."""
    ends = ((name, object_end(prefix, name)) for name in names)
    return [name for name, end in ends if end is not None and (start is None or end <= start)]


class CheckedStore:
    """Methods raise `StoreUnavailable`. `store` is None on a broker without one, for which that is an outage.

    Attributes:
        problem: Why the last check of the marker failed, or an empty string.
    """

    def __init__(self, store: ObjectStore | None, store_id: Callable[[], str]) -> None:
        self._store = store
        self._store_id = store_id
        self._lock = asyncio.Lock()
        self._checked_at = float("-inf")
        self.problem = ""

    async def check(self, max_age: float = _CHECK_VALID_SECONDS) -> ObjectStore:
        """Check the marker, or repeat the result of a request that was sent at most `max_age` seconds ago."""
        loop = asyncio.get_running_loop()
        oldest = loop.time() - max_age
        if self._store is None:
            self.problem = NO_STORE
            raise StoreUnavailable(NO_STORE)
        async with self._lock:
            if self._checked_at <= oldest:
                sent_at = loop.time()
                try:
                    await check_marker(self._store, self._store_id())
                    self._checked_at, self.problem = sent_at, ""
                except StoreUnavailable as error:  # those who have waited for a timeout need not wait for another
                    self._checked_at, self.problem = loop.time(), str(error)
        if self.problem:
            raise StoreUnavailable(self.problem)
        return self._store

    async def put(self, name: str, data: Buffer) -> None:
        """Store an object durably. The second check notices a mount that was lost after the first."""
        await (await self.check()).put(name, data)
        await self.check(0)

    async def remove_deleted(self, prefix: str, start: int | None) -> int:
        """Remove the `deleted_objects` under `prefix`, and return their number."""
        count = 0
        async for page in (await self.check()).pages(prefix):
            names = deleted_objects(prefix, page, start)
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
