"""A bucket's refusal of a range counts as the end of the object only if its size confirms that."""

from unittest.mock import AsyncMock

import obstore
import pytest
from obstore.exceptions import GenericError
from obstore.store import MemoryStore

from flyq.host.remote_store.bucket_store import BucketBackend


@pytest.fixture
def backend():
    backend = BucketBackend("memory")
    backend._store = MemoryStore()
    backend._store.put("name", b"data")
    return backend


@pytest.mark.parametrize(("position", "data"), [(3, b"a"), (4, b""), (5, b"")])
async def test_a_read_ends_with_the_object(backend, position, data):
    assert await backend.get("name", position, 9) == data


@pytest.mark.parametrize(("reason", "position"), [("refused", 3), ("SlowDown", 4)])
async def test_a_failure_within_the_object_or_a_transient_one_is_raised(backend, monkeypatch, reason, position):
    monkeypatch.setattr(obstore, "get_range_async", AsyncMock(side_effect=GenericError(reason)))
    with pytest.raises(OSError, match=reason):
        await backend.get("name", position, 1)


async def test_a_size_that_cannot_be_read_confirms_nothing(backend, monkeypatch):
    monkeypatch.setattr(obstore, "get_range_async", AsyncMock(side_effect=GenericError("refused")))
    monkeypatch.setattr(obstore, "head_async", AsyncMock(side_effect=GenericError("no reason")))
    with pytest.raises(OSError, match="refused"):
        await backend.get("name", 4, 9)


@pytest.mark.parametrize(("position", "data"), [(0, b"data"), (3, b"a"), (4, b"")])
async def test_a_store_that_ignores_a_range_beyond_the_end_is_asked_for_the_rest(backend, monkeypatch, position, data):
    get_range = obstore.get_range_async

    async def only_exact_ranges(store, name, start, length):
        if start + length > 4:
            raise GenericError("Received non-partial response when range requested")
        return await get_range(store, name, start=start, length=length)

    monkeypatch.setattr(obstore, "get_range_async", only_exact_ranges)
    assert await backend.get("name", position, 9) == data and await backend.size("name") == 4
