"""Which requests to a remote store wait for room on the link (U13)."""

import asyncio

import pytest

from flyq.host.remote_store import transfer_window
from flyq.host.remote_store.object_store import ObjectStore
from flyq.host.remote_store.transfer_window import SMALL_BYTES
from tests.support.storage.remote_objects import MemoryBackend


@pytest.mark.parametrize(("size", "started"), [(SMALL_BYTES - 1, 3), (SMALL_BYTES, 2)])
async def test_only_a_large_request_waits_for_room(monkeypatch, size, started):
    monkeypatch.setattr(transfer_window, "_FIRST_BYTES", 2 * SMALL_BYTES)
    backend = MemoryBackend()
    backend.objects["name"] = b"data"
    backend.running.clear()
    store = ObjectStore("memory", backend)
    requests = asyncio.gather(*(store.get("name", 0, size) for _ in range(3)))
    await asyncio.sleep(0)
    count = len(backend.gets)
    backend.running.set()
    assert await requests == [b"data"] * 3 and count == started
