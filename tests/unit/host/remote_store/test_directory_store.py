"""A directory store replaces objects atomically (U18), and lists their sizes (U14)."""

import errno
from contextlib import closing

import pytest

from flyq.host.os_filesystem import OsFileSystem
from flyq.host.remote_store.object_store import StoreUnavailable, open_store


async def listing(store):
    return {name: size async for page in store.pages("p") for name, size in page.items()}


@pytest.mark.parametrize("call", ["open_append", "sync_dir", "rename"])
async def test_a_failed_replacement_leaves_the_object(tmp_path, monkeypatch, call):
    def fail(*_, **__):
        raise OSError(errno.EIO, "failed")

    with closing(open_store(str(tmp_path))) as store:
        await store.put("p/object", b"old")
        with monkeypatch.context() as patch:
            patch.setattr(OsFileSystem, call, fail)
            with pytest.raises(StoreUnavailable):
                await store.replace("p/object", b"newer", "p/temporary")
        assert await store.get("p/object", 0, 9) == b"old"
        await store.replace("p/object", b"newer", "p/temporary")
        assert await listing(store) == {"p/object": 5}


async def test_an_object_that_is_removed_during_a_listing_is_left_out(tmp_path, monkeypatch):
    with closing(open_store(str(tmp_path))) as store:
        await store.put("p/object", b"")
        monkeypatch.setattr(store._backend, "_list", lambda prefix: ["p/removed", "p/object"])
        assert await listing(store) == {"p/object": 0}
