"""The backup commands against SeaweedFS's S3 server, through a proxy that injects faults."""

from __future__ import annotations

import asyncio
import json
import re
import secrets
import signal
import sys
from concurrent.futures import ThreadPoolExecutor

import aiohttp
import obstore
import pytest
from aiohttp import web
from obstore.store import from_url

from flyq import errors
from flyq.backup.directory import BackupDirectory
from tests.support.backup.backups import ORDERS, broker, contents, produce
from tests.support.backup.object_stores import BUCKET, s3_proxy, seaweedfs
from tests.support.commands import environment
from tests.support.programs import conda

pytestmark = pytest.mark.privileged


@pytest.fixture(scope="module")
def server_directory(tmp_path_factory):
    return tmp_path_factory.mktemp("seaweedfs")


@pytest.fixture(scope="module")
def server(server_directory):
    with seaweedfs(conda.program("weed"), server_directory) as port:
        yield port


@pytest.fixture(autouse=True)
async def proxy(server, tmp_path):
    async with s3_proxy(server, tmp_path) as proxy:
        yield proxy


@pytest.fixture
def url():
    return f"s3://{BUCKET}/{secrets.token_hex(4)}/flyq"


@pytest.fixture
async def source(tmp_path):
    async with broker(tmp_path / "source") as client:
        await client.admin.create_topics(["orders"])
        await produce(client, "ab")
        yield client


async def start(client, *arguments: str) -> asyncio.subprocess.Process:
    env, pipe = environment(FLYQ_BOOTSTRAP_SERVERS=client.address), asyncio.subprocess.PIPE
    command = sys.executable, "-m", "flyq", "admin", "backup", *arguments
    return await asyncio.create_subprocess_exec(*command, env=env, stdout=pipe, stderr=pipe)


async def run(client, *arguments: str) -> dict:
    process = await start(client, *arguments, "--format", "json")
    output, error = await process.communicate()
    assert process.returncode == 0, error
    return json.loads(output)


async def names(url: str) -> set[str]:
    return {entry["path"] for entry in await obstore.list(from_url(url)).collect_async()}


async def assert_restores(client, url: str, expected=None) -> None:
    expected = expected or await contents(client)
    await client.admin.delete_topics(["orders"])
    await client.admin.restore_backup(url)
    assert await contents(client) == expected


def is_upload(request: web.BaseRequest, suffix: str) -> bool:
    return request.method == "PUT" and request.path.endswith(suffix)


async def test_the_server_has_finished_starting(server_directory):
    """Otherwise `bench.backup` would count the rest of the server's start as the fixed cost of a backup."""
    [port] = re.findall(r"Seaweed Master \S+ \S+ +at 127\.0\.0\.1:(\d+)", (server_directory / "log").read_text())
    for _ in range(2):
        async with aiohttp.request("GET", f"http://127.0.0.1:{port}/dir/assign?collection={BUCKET}") as response:
            assert response.status == 200, await response.text()


@pytest.mark.extended
async def test_commands_undo_a_mistaken_delete_records(source, url):
    await produce(source, range(5), bytes(3 << 20))
    expected, first = await contents(source), await run(source, "create", url)
    await source.admin.delete_records({ORDERS: 7})
    second = await run(source, "create", url + "/")
    listed = (await run(source, "list", url))["backups"]
    assert [backup["backup_id"] for backup in listed] == [second["backup_id"], first["backup_id"]]
    assert (await run(source, "verify", url, "--backup", first["backup_id"]))["problems"] == []
    await source.admin.delete_topics(["orders"])
    await run(source, "restore", url, "--backup", first["backup_id"], "--yes")
    assert await contents(source) == expected


async def test_kill_during_an_upload(source, url, proxy):
    await source.admin.create_backup(url)
    before, expected, uploads, stalled = await names(url), await contents(source), [], asyncio.Event()
    await produce(source, range(8), bytes(3 << 20))

    async def stall_the_second_upload(request):
        uploads.extend([request] * is_upload(request, ".batches"))
        if len(uploads) < 2:
            return await proxy.forward(request)
        await request.content.readexactly(1 << 20)
        stalled.set()
        await process.wait()
        return web.Response(status=500)

    proxy.handler = stall_the_second_upload
    process = await start(source, "create", url)
    await asyncio.wait_for(stalled.wait(), 60)
    process.kill()
    await process.communicate()
    proxy.handler = proxy.forward
    [leftover] = (name for name in await names(url) - before if name.endswith(".batches"))
    await assert_restores(source, url, expected)
    await source.admin.create_backup(url)
    assert leftover not in await names(url)


async def test_a_killed_run_is_continued(source, url, proxy):
    await produce(source, range(8), bytes(3 << 20))
    uploads, recorded = [], asyncio.Event()

    async def accept_one_upload(request):
        if is_upload(request, ".batches"):
            uploads.append(request)
            if len(uploads) > 1:
                await process.wait()
                return web.Response(status=500)
        response = await proxy.forward(request)
        if "/checkpoint-" in request.path:
            recorded.set()
        return response

    proxy.handler = accept_one_upload
    process = await start(source, "create", url)
    try:
        await asyncio.wait_for(recorded.wait(), 60)
    finally:
        process.kill()
        await process.communicate()
    proxy.handler = proxy.forward
    report = await run(source, "create", url)
    assert report["copied_bytes"] == report["size_bytes"] - uploads[0].content_length
    await assert_restores(source, url)


async def test_a_server_that_wants_bare_etags(source, url, proxy):
    async def refuse_quotes(request):
        return web.Response(status=412) if '"' in request.headers.get("If-Match", "") else await proxy.forward(request)

    proxy.handler = refuse_quotes
    backups = [await source.admin.create_backup(url) for _ in range(3)]
    assert await source.admin.list_backups(url) == backups[::-1]


async def test_run_that_is_stopped_before_its_commit_loses(source, url, proxy):
    await source.admin.create_backup(url)
    await produce(source, "cd")
    stopped, resumed = asyncio.Event(), asyncio.Event()

    async def delay_the_commit(request):
        if is_upload(request, "/manifest") and not stopped.is_set():
            process.send_signal(signal.SIGSTOP)
            stopped.set()
            await resumed.wait()
            return web.Response(status=503)  # so that it repeats the request
        return await proxy.forward(request)

    proxy.handler = delay_the_commit
    process = await start(source, "create", url, "--keep", "1")
    try:
        await asyncio.wait_for(stopped.wait(), 60)
        await produce(source, "ef")
        winner = await source.admin.create_backup(url, keep=1)
    finally:
        resumed.set()
        process.send_signal(signal.SIGCONT)
    _, error = await process.communicate()
    assert process.returncode and b"finished first" in error
    assert await source.admin.list_backups(url) == [winner]
    await assert_restores(source, url)


async def test_concurrent_runs(source, url):
    completed = set()
    for key in range(4):
        await produce(source, [key])
        runs = (source.admin.create_backup(url, full=number == 0) for number in range(4))
        results = await asyncio.gather(*runs, return_exceptions=True)
        winners = {result.backup_id for result in results if not isinstance(result, errors.DataFolderLocked)}
        assert winners
        completed |= winners
    assert {backup.backup_id for backup in await source.admin.list_backups(url)} == completed
    for backup_id in completed:
        await source.admin.verify_backup(url, backup_id=backup_id)
    await assert_restores(source, url)


@pytest.mark.heavy
async def test_paged_listing(source, url, proxy):
    await source.admin.create_backup(url)
    before, store = await names(url), from_url(url)
    foreign, leftovers = {"notes.txt", "other/1-0-0-0000000000000000.batches"}, range(1100)
    with ThreadPoolExecutor(8) as threads:
        keys = [*foreign, *(f"0-0-{number}-{0:016}.batches" for number in leftovers)]
        await asyncio.to_thread(lambda: list(threads.map(lambda key: obstore.put(store, key, b"x"), keys)))

    async def refuse_later_pages(request):
        return web.Response(status=403) if "continuation-token" in request.query else await proxy.forward(request)

    proxy.handler = refuse_later_pages
    with pytest.raises(errors.StorageFailed, match="403"):
        await source.admin.create_backup(url, keep=1)
    proxy.handler = proxy.forward
    assert len(await names(url)) == len(before) + len(keys)
    assert not (await source.admin.create_backup(url, keep=1)).warnings
    assert await names(url) == before | foreign
    await assert_restores(source, url)


@pytest.mark.parametrize("performed", [False, True])
async def test_requests_that_fail_once_are_repeated(source, url, proxy, performed):
    failed = set()

    async def fail_once(request):
        key = request.method, request.raw_path, request.headers.get("If-Match")
        if key in failed:
            return await proxy.forward(request)
        failed.add(key)
        if performed:
            await proxy.forward(request)
        return web.Response(status=503)

    proxy.handler = fail_once
    for full in False, True:
        backup = await source.admin.create_backup(url, keep=1, full=full)
    assert await source.admin.list_backups(url) == [backup]
    assert len(await names(url)) == 3
    await assert_restores(source, url)


@pytest.mark.parametrize("refused", [".batches", "/manifest"])
async def test_refused_upload_leaves_the_backup_valid(source, url, proxy, refused):
    backup, expected = await source.admin.create_backup(url), await contents(source)
    await produce(source, "cd")

    async def refuse(request):
        return web.Response(status=403) if is_upload(request, refused) else await proxy.forward(request)

    proxy.handler = refuse
    with pytest.raises(errors.StorageFailed, match=f"{refused}: .*403"):
        await source.admin.create_backup(url, keep=1)
    assert await source.admin.list_backups(url) == [backup]
    await assert_restores(source, url, expected)


async def test_prefix_with_special_characters(source, url):
    url += "/é +[1]~"
    for full in False, True:
        assert not (await source.admin.create_backup(url, keep=1, full=full)).warnings
    assert len(await names(url)) == 3
    await assert_restores(source, url)


async def test_ranges_and_etags_of_listings(source, url, proxy, monkeypatch):
    monkeypatch.setattr("flyq.backup.directory._MIN_RANGE_NAMES", 1)
    backups = [await source.admin.create_backup(url, full=True) for _ in range(5)]
    directory = BackupDirectory(url)
    proxy.requests.clear()
    listing = await asyncio.to_thread(lambda: directory.listing(directory.read_manifest()))
    assert set(listing) == await names(url)
    assert await source.admin.list_backups(url) == backups[::-1]
    assert sum("/manifest-" in request for request in proxy.requests) == 1
    assert not any("delimiter" in request for request in proxy.requests)
    [file] = (await asyncio.to_thread(directory.read_manifest)).files()
    await asyncio.to_thread(directory.storage.replace, file.name, b"")
    with pytest.raises(errors.CorruptState, match="has 0 bytes"):
        await source.admin.verify_backup(url)


async def test_wrong_secret(source, url, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setenv("AWS_SECRET_ACCESS_KEY", "wrong")
        with pytest.raises(errors.StorageFailed, match="SignatureDoesNotMatch"):
            await source.admin.create_backup(url)
