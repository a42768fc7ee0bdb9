"""The remote store in a directory, and in a real S3 server."""

import asyncio
import contextlib
import errno
import os
import secrets
import threading

import pytest
from aiohttp import web

from flyq.host.bulk_writes import BulkWriter
from flyq.host.remote_store.directory_store import DirectoryBackend
from flyq.host.remote_store.object_store import ObjectStore, StoreUnavailable, open_store
from flyq.model.errors import UsageError
from flyq.remote.marker import check_marker, write_marker
from tests.support.backup.object_stores import BUCKET, READ_ONLY, cloud_environment, http_server, seaweedfs
from tests.support.programs import conda
from tests.support.storage.remote_objects import MemoryBackend
from tests.support.waiting import until


@pytest.fixture(scope="module")
def s3_port(tmp_path_factory):
    with seaweedfs(conda.program("weed"), tmp_path_factory.mktemp("seaweedfs")) as port:
        yield port


@pytest.fixture(params=["directory", pytest.param("bucket", marks=pytest.mark.heavy)])
def store(request, tmp_path):
    with contextlib.ExitStack() as stack:
        url = str(tmp_path)
        if request.param == "bucket":
            stack.enter_context(cloud_environment(request.getfixturevalue("s3_port"), tmp_path))
            url = f"s3://{BUCKET}/{secrets.token_hex(4)}"
        yield stack.enter_context(contextlib.closing(open_store(url)))


async def names(store, prefix):
    return sorted([name async for page in store.pages(prefix) for name in page])


async def test_objects_are_stored_read_listed_and_removed(store):
    for name in ("a/b/1", "a/b/2", "a/b/c/3", "a/bc/4"):
        await store.put(name, bytearray(b"0123456789"))
    ranges = [(0, 10), (3, 2), (8, 5), (10, 1), (50, 5)]
    assert [bytes(await store.get("a/b/1", *it)) for it in ranges] == [b"0123456789", b"34", b"89", b"", b""]
    assert await names(store, "a/b") == ["a/b/1", "a/b/2"]
    for _ in range(2):
        await store.remove("a/b/1")
    assert await names(store, "a/b") == ["a/b/2"] and await names(store, "other") == []
    with pytest.raises(FileNotFoundError):
        await store.get("a/b/1", 0, 1)
    assert not store.failed_requests


async def test_only_the_store_with_the_marker_is_accepted(store):
    await write_marker(store, "ours")
    with pytest.raises(StoreUnavailable, match=r"storage\.remote_url"):
        await check_marker(store, "theirs")
    assert store.problems.keys() == {"marker"}
    await check_marker(store, "ours")
    assert not store.problems


async def test_a_missing_root_is_an_outage_and_is_not_created(tmp_path):
    with contextlib.closing(open_store(str(tmp_path / "mount"))) as store:
        for request in (store.put("a/1", b"x"), store.remove("a/1"), names(store, "a")):
            with pytest.raises(StoreUnavailable, match="No such file"):
                await request
    assert not os.listdir(tmp_path) and store.failed_requests == {"put": 1, "remove": 1, "list": 1}


async def test_a_directory_that_hangs_fails_requests_at_their_deadline(tmp_path, monkeypatch):
    resumed = threading.Event()
    monkeypatch.setattr(DirectoryBackend, "_get", lambda *args: resumed.wait(60))
    with contextlib.closing(open_store(str(tmp_path), deadline_seconds=0.05)) as store:
        errors = await asyncio.gather(*(store.get("a", 0, 1) for _ in range(40)), return_exceptions=True)
        resumed.set()
    assert all(isinstance(error, StoreUnavailable) and "no response in 0.05 s" in str(error) for error in errors)


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["hang", 403, 503, "endpoint"])
async def test_a_failing_bucket_is_an_outage(tmp_path, fault):
    async def respond(request):
        if fault == "hang":
            await asyncio.Event().wait()
        return web.Response(status=fault)

    async with http_server(respond) as port:
        with cloud_environment(port, tmp_path):
            if fault == "endpoint":
                os.environ["AWS_ENDPOINT_URL"] = f"127.0.0.1:{port}"
            store = open_store(f"s3://{BUCKET}/flyq", deadline_seconds=0.2 if fault == "hang" else 60)
            requests = store.put("a/1", b"x"), store.get("a/1", 0, 1), store.remove("a/1"), names(store, "a")
            errors = await asyncio.gather(*requests, return_exceptions=True)
    assert [type(error) for error in errors] == [StoreUnavailable] * 4
    assert store.problems.keys() == {"put", "get", "remove", "list"}


@pytest.mark.heavy
async def test_read_only_credentials_can_only_read(s3_port, tmp_path):
    with cloud_environment(s3_port, tmp_path):
        await open_store(f"s3://{BUCKET}/copy").put("a/1", b"x")
        os.environ.update(READ_ONLY)
        store = open_store(f"s3://{BUCKET}/copy")
        with pytest.raises(StoreUnavailable):
            await store.remove("a/1")
        assert bytes(await store.get("a/1", 0, 1)) == b"x"


@pytest.mark.parametrize("url", ["", "relative/path", "ftp://host/path", "s3://key:secret@bucket/x"])
def test_invalid_locations_are_refused(url):
    with pytest.raises(UsageError, match=r"storage\.remote_url") as caught:
        open_store(url)
    assert "secret" not in str(caught.value)


async def test_a_failed_upload_leaves_no_file(tmp_path, monkeypatch):
    def fail(self, data):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(BulkWriter, "write", fail)
    with contextlib.closing(open_store(str(tmp_path))) as store:
        with pytest.raises(StoreUnavailable, match="No space"):
            await store.put("a/1", b"x")
        assert await names(store, "a") == []


async def test_a_slow_upload_gets_longer_and_keeps_no_marker_waiting():
    backend, started = MemoryBackend(), []
    store, put = ObjectStore("memory", backend, 0.02), backend.put

    async def slow(name, data):
        started.append(name)
        await asyncio.sleep(0.05 * (name != "marker"))
        await put(name, data)

    backend.put = slow
    uploads = asyncio.gather(*(store.put(name, bytes(5 << 20)) for name in "abcd"), return_exceptions=True)
    await until(lambda: started, pause=0)
    await store.put("marker", b"x")
    assert started[:2] == ["a", "marker"]
    results = await uploads
    assert isinstance(results[0], StoreUnavailable) and results[-1] is None


@pytest.mark.slow
@pytest.mark.parametrize(("status", "code"), [(400, "ExpiredToken"), (403, "AccessDenied")])
async def test_a_refused_read_keeps_the_reason(tmp_path, status, code):
    async def respond(request):
        return web.Response(status=status, text=f"<Error><Code>{code}</Code></Error>")

    async with http_server(respond) as port:
        with cloud_environment(port, tmp_path), pytest.raises(StoreUnavailable, match=code):
            await open_store(f"s3://{BUCKET}/flyq").get("a/1", 0, 1)


@pytest.mark.slow
@pytest.mark.parametrize("scheme", ["s3", "gs", "az"])
async def test_the_client_has_no_short_time_limit_and_keeps_the_options_of_the_environment(tmp_path, scheme):
    agents = []

    async def respond(request):
        agents.append(request.headers["User-Agent"])
        return web.Response(headers={"ETag": "1"})

    async with http_server(respond) as port:
        with cloud_environment(port, tmp_path):
            os.environ.update({f"{provider}_USER_AGENT": "agent" for provider in ("AWS", "GOOGLE", "AZURE")})
            store = open_store(f"{scheme}://{BUCKET}/flyq")
            await store.put("a/1", b"x")
    assert agents == ["agent"] and store._backend._store.client_options["timeout"] == "1h"
