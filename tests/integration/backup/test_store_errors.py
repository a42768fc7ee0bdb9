"""Which errors of an object store are retried, and how the others are reported. These pin obstore's error texts."""

from __future__ import annotations

import asyncio
import itertools
import os
import ssl
from datetime import UTC, datetime, timedelta

import pytest
from aiohttp import web
from obstore.store import from_url

from flyq import errors
from flyq.backup import object_storage
from flyq.host.ports import reserved_ports
from flyq.security.tls.certificates import Identity, create_authority, issue_node
from tests.support.backup.object_stores import cloud_environment, http_server

HEADERS = {"ETag": '"1"', "Last-Modified": "Thu, 01 Jan 2026 00:00:00 GMT"}


@pytest.fixture(autouse=True)
def ten_seconds_per_attempt(monkeypatch):
    monkeypatch.setattr(object_storage, "boot_time", itertools.count(0, 10).__next__)
    monkeypatch.setattr(object_storage, "_MAX_PAUSE_SECONDS", 0)


def open_storage(on_retry=None) -> object_storage.ObjectStorage:
    return object_storage.ObjectStorage("s3://b", from_url("s3://b", retry_config={"max_retries": 0}), on_retry)


async def read(storage) -> bytes:
    return (await asyncio.to_thread(storage.read_versioned, "manifest", 4))[0]


async def serve(request):
    return web.Response(body=b"data and more", headers=HEADERS)


@pytest.mark.parametrize("fault", [500, 503, 429, "disconnect", "partial body"])
async def test_ninety_seconds_of_errors_are_survived(tmp_path, fault):
    attempts, messages = itertools.count(), []

    async def handle(request):
        if next(attempts) == 9:
            return await serve(request)
        if isinstance(fault, int):
            return web.Response(status=fault)
        response = web.StreamResponse(headers=HEADERS | {"Content-Length": "9"})
        if fault == "partial body":
            await response.prepare(request)
            await response.write(b"d")
        request.transport.close()
        return response

    async with http_server(handle) as port:
        with cloud_environment(port, tmp_path):
            assert await read(open_storage(messages.append)) == b"data"
    [message] = messages
    assert "retrying for up to 120 s" in message


@pytest.mark.parametrize(("status", "stop", "expected"), [(503, False, 12), (503, True, 1), (403, False, 1)])
async def test_retries_end(tmp_path, status, stop, expected):
    requests = []

    async def refuse(request):
        requests.append(request)
        return web.Response(status=status)

    async with http_server(refuse) as port:
        with cloud_environment(port, tmp_path), pytest.raises(errors.StorageFailed, match=str(status)):
            storage = open_storage(lambda _: stop and storage.stop_retrying())
            await read(storage)
    assert len(requests) == expected


@pytest.mark.parametrize("writes", [False, True])
async def test_only_a_backup_waits_for_a_store_that_it_has_never_reached(tmp_path, writes):
    with reserved_ports(1) as [port], cloud_environment(port, tmp_path):
        storage = open_storage()
        if writes:
            storage.create()
        with pytest.raises(errors.StorageFailed, match="Connection refused"):
            await read(storage)
    assert (object_storage.boot_time() > 60) == writes


@pytest.mark.parametrize("fault", [None, "is not trusted.*SSL_CERT_FILE", "is not valid for", "has expired"])
async def test_a_certificate_problem_is_named_at_once(tmp_path, fault):
    now = datetime.now(UTC) - timedelta(days=9)
    authority, host = create_authority("store", now), "other" if fault == "is not valid for" else "127.0.0.1"
    server = issue_node(authority, Identity("store", 1), now, [host], 1 if fault == "has expired" else 99)
    trusted = create_authority("other", now) if fault and "trusted" in fault else authority
    (tmp_path / "server.pem").write_bytes(server.certificate + server.key)
    (tmp_path / "ca.pem").write_bytes(trusted.certificate)
    tls, retries = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), []
    tls.load_cert_chain(tmp_path / "server.pem")
    async with http_server(serve, tls) as port:
        with cloud_environment(port, tmp_path):  # restores the variables
            os.environ.update(AWS_ENDPOINT_URL=f"https://127.0.0.1:{port}", SSL_CERT_FILE=str(tmp_path / "ca.pem"))
            if fault is None:
                assert await read(open_storage()) == b"data"
            else:
                with pytest.raises(errors.StorageFailed, match=f"TLS certificate {fault}"):
                    await read(open_storage(retries.append))
    assert not retries
