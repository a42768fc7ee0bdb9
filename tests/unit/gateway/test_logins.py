"""OAuth tokens, client certificates and the end of a session over HTTP, and the routes of the dashboard's login."""

from __future__ import annotations

import asyncio
import datetime
import ssl
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from flyq.broker.monitoring.health import HealthFacts
from flyq.gateway.app import Gateway
from flyq.model.messages import core as m
from flyq.model.security import Acl, Operation, ResourceKind
from flyq.net.registry import ConnectionRegistry
from flyq.protocol import apis
from flyq.protocol.request import Reply, Request
from flyq.security.authn.oauth import MAX_TOKEN_LENGTH
from flyq.security.tls.certificates import create_authority, issue_client, issue_node
from flyq.security.tls.identity import Identity
from flyq.security.tls.port_tls import PortFiles, client_tls, load_port_tls
from flyq.telemetry.metrics import Metrics
from tests.support.security.logins import TOKEN_MS, LoginRig
from tests.support.waiting import until

ANN = {"Authorization": "Bearer eyJ.ann.ok"}


class Port(LoginRig):
    """A gateway with a plaintext and a TLS listener, and a client with one connection."""

    def __init__(self, directory: Path) -> None:
        super().__init__()
        self.directory, self.requests = directory, []
        self.registry = ConnectionRegistry(self._handle, session_policy=self.logins)
        self.gateway = Gateway(self.registry, HealthFacts, Metrics(), logins=self.logins, request_timeout=600)
        self.http = aiohttp.ClientSession(cookie_jar=aiohttp.CookieJar(unsafe=True))

    def _handle(self, request: Request) -> Reply:
        self.requests.append(request.api)
        partitions = [m.PartitionInfo(0, 1, 1, [1], [1])]
        topics = [m.TopicInfo(name="orders", topic_id=7, partitions=partitions, max_message_bytes=1000)]
        return Reply(m.MetadataResponse("cluster", 3, 1, [], topics))

    def request(self, path: str, headers: dict[str, str] | None = None, method: str = "GET", **options: Any) -> Any:
        url = f"http://127.0.0.1:{self.gateway.port}{path}"
        return self.http.request(method, url, headers=headers, allow_redirects=False, **options)

    async def status(self, *arguments: Any, **options: Any) -> int:
        async with self.request(*arguments, **options) as response:
            return response.status

    async def session(self, headers: dict[str, str] | None = None) -> list[Any]:
        async with self.request("/v1/session", headers) as response:
            found = await response.json()
        return [found[field] for field in ("user", "credential", "can_log_out")]

    async def listen_with_tls(self, certificate_age_days: int) -> tuple[int, ssl.SSLContext]:
        """Return the port, and a context with a certificate of ann that is valid for two days."""
        now = datetime.datetime.now(datetime.UTC)
        authority = create_authority("c-1", now - datetime.timedelta(days=10))
        contents = {
            "authority": authority.certificate,
            "broker": b"".join(issue_node(authority, Identity("c-1", 1), now, ["127.0.0.1"])),
            "ann": b"".join(issue_client(authority, "ann", now - datetime.timedelta(days=certificate_age_days), 2)),
        }
        for name, content in contents.items():
            (self.directory / name).write_bytes(content)
        trusted, broker, ann = (str(self.directory / name) for name in contents)
        tls = load_port_tls(PortFiles(broker, broker, trusted), contents["broker"])
        return await self.gateway.add_listener("tls", "127.0.0.1", 0, (), lambda: tls), client_tls(trusted, ann)


@pytest.fixture
async def port(tmp_path: Path) -> AsyncIterator[Port]:
    port = Port(tmp_path)
    await port.gateway.listen("127.0.0.1", 0)
    yield port
    await port.http.close()
    await port.registry.close(1.0)
    await port.gateway.close()


async def test_the_longest_token_logs_in(port: Port) -> None:
    token = "eyJ.ann.".ljust(MAX_TOKEN_LENGTH, "x")
    assert await port.session({"Authorization": f"Bearer {token}"}) == ["ann", "oauth", False]
    assert await port.status("/metrics", ANN) == 403
    port.add_acls(Acl("User:ann", Operation.DESCRIBE, ResourceKind.CLUSTER, "*"))
    assert await port.status("/metrics", ANN) == 200


async def test_a_user_learns_what_the_acls_allow(port: Port) -> None:
    async def operations(resource: str, headers: dict[str, str] | None = ANN) -> list[str]:
        async with port.request(f"/v1/permissions/{resource}", headers) as response:
            return (await response.json())["operations"]

    port.add_acls(Acl("User:ann", Operation.ALTER, ResourceKind.GROUP, "a\\x20b/c"))
    assert await operations("group/a%20b%2Fc") == ["alter", "describe"]
    assert await operations("group/a%20b%2Fc", None) == []
    assert await operations("group/a") == await operations("topic/a%20b%2Fc") == []
    assert await port.status("/v1/permissions/user/ann", ANN) == 404


async def test_only_a_final_refusal_is_401(port: Port) -> None:
    for token, status in (("eyJ.ann.expired", 401), ("eyJ.bob.ok", 401), ("eyJ.ann.outage", 503)):
        assert await port.status("/v1/topics", {"Authorization": f"Bearer {token}"}) == status
    port.is_starting = True
    assert await port.status("/v1/binary", {"Authorization": "Bearer eyJ.bob.ok"}) == 503


async def test_a_browser_is_shown_why_its_header_is_refused(port: Port) -> None:
    """A proxy would add the header to the login page's request too, so a redirect would never end."""
    assert await port.status("/ui/", {"Accept": "text/html"}) == 303
    async with port.request("/ui/", {"Accept": "text/html", "Authorization": "Bearer eyJ.bob.ok"}) as response:
        assert (response.status, response.content_type) == (401, "text/html")
        assert "user bob does not exist" in await response.text()


async def test_a_waiting_login_is_not_overtaken(port: Port, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("flyq.security.authn.logins.MAX_KEY_WAIT_MS", 600_000)
    reader, writer = await asyncio.open_connection("127.0.0.1", port.gateway.port)
    head = "GET /v1/session HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {}\r\n\r\n"
    writer.write((head.format("eyJ.ann.new-key") + head.format("eyJ.admin.rule")).encode())
    await port.verifier.is_waiting.wait()
    port.verifier.key_fetched.set()
    for user in (b"ann", b"admin"):
        assert b'"user":"%b"' % user in await reader.readuntil(b"}")
    writer.close()


async def test_a_body_that_arrives_after_the_session_is_not_written(port: Port) -> None:
    async def body() -> AsyncIterator[bytes]:
        yield b'{"value":'
        await until(lambda: port.requests)
        port.wall_ms += TOKEN_MS
        yield b'"late"}'

    headers = ANN | {"Content-Type": "application/json"}
    assert await port.status("/v1/topics/orders/records", headers, "POST", data=body()) == 401
    assert port.requests == [apis.METADATA]


@pytest.mark.slow
@pytest.mark.parametrize("is_oauth", [True, False])
async def test_a_live_stream_ends_with_its_session(port: Port, is_oauth: bool) -> None:
    if not is_oauth:
        await port.status("/login", method="POST", data={"user": "ann", "password": "pencil"})
    async with port.request("/v1/live?path=/v1/topics", ANN if is_oauth else None) as response:
        await response.content.readuntil(b"orders")
        port.wall_ms += 24 * 3_600_000
        assert (b"AuthenticationFailed" in await response.content.read()) != is_oauth


async def test_logging_out_removes_the_cookie(port: Port) -> None:
    assert await port.status("/login", method="POST", data={"user": "ann", "password": "pencil"}) == 303
    for foreign in ({"Origin": "https://other.example"}, {"Sec-Fetch-Site": "cross-site"}):
        assert await port.status("/logout", foreign, "POST") == 403
    assert await port.status("/logout") == 405
    assert await port.session() == ["ann", "password", True]
    assert [await port.status("/logout", method="POST") for _ in range(2)] == [204, 204]
    assert await port.status("/v1/session") == 401
    port.change(enabled=False)
    assert await port.session() == [None, None, False]


async def test_a_kept_alive_connection_ends_with_its_certificate(port: Port) -> None:
    number, context = await port.listen_with_tls(certificate_age_days=0)
    reader, writer = await asyncio.open_connection("127.0.0.1", number, ssl=context)
    request = b"GET /v1/session HTTP/1.1\r\nHost: localhost\r\n\r\n"
    writer.write(request)
    assert b'"credential":"certificate","can_log_out":false' in await reader.readuntil(b"}\n")
    port.wall_ms = 2**45
    writer.write(request)
    response = await reader.read()
    assert response.startswith(b"HTTP/1.1 401") and b"the client certificate has expired" in response
    writer.close()


async def test_a_handshake_names_an_expired_certificate_to_both_sides(port: Port) -> None:
    number, context = await port.listen_with_tls(certificate_age_days=5)
    reader, writer = await asyncio.open_connection("127.0.0.1", number, ssl=context)
    with pytest.raises(ssl.SSLError, match="ALERT_CERTIFICATE_EXPIRED"):
        await reader.read()
    writer.close()
    assert port.reported == [("refused", "a certificate", "the client certificate is invalid: certificate has expired")]
    await until(lambda: port.gateway._additional_servers[0].failed)
