"""The marker that identifies a cluster's remote store (U1).

A marker is named after its id, so clusters can share a store, and writing one needs no conditional request.
"""

from __future__ import annotations

import asyncio

from flyq.host.remote_store.object_store import ObjectStore, StoreUnavailable


class MarkerLost(StoreUnavailable):
    """The store has answered that it lacks the marker, so it may also lack the objects (U15)."""


def _name(store_id: str) -> str:
    return f"markers/{store_id}"


async def write_marker(store: ObjectStore, store_id: str) -> None:
    """Write the marker for a new random id. Raises `StoreUnavailable`."""
    await store.put(_name(store_id), store_id.encode())


async def check_marker(store: ObjectStore, store_id: str) -> None:
    """Raise `StoreUnavailable` unless the store has the marker, and keep the result in `store.problems`."""
    name, expected = _name(store_id), store_id.encode()
    try:
        if await store.get(name, 0, len(expected)) == expected:
            store.problems.pop("marker", None)
            return
        fault = "damaged"
    except FileNotFoundError:
        fault = "missing"
    reason = (
        f"{store.url}/{name} is {fault}, so this may not be the cluster's remote store; check storage.remote_url, and "
        "that its file system is mounted"
    )
    raise MarkerLost(*store.failure("marker", reason).args)


async def marker_error(store: ObjectStore, store_id: str, seconds: float) -> StoreUnavailable | None:
    """Like `check_marker` with a time limit, but return the error."""
    try:
        async with asyncio.timeout(seconds):
            await check_marker(store, store_id)
    except TimeoutError:
        return store.failure("marker", f"{store.url} gave no response in {seconds:g} s")
    except StoreUnavailable as error:
        return error
    return None
