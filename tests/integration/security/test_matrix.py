"""The authorization matrix: every API and HTTP page, as an anonymous user and as users with no and all permissions."""

from __future__ import annotations

import asyncio
import re
from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import msgspec
import pytest

from flyq.broker.native.forwarding.codec import encode_forwarded
from flyq.broker.native.forwarding.split import LEADER_APIS, NAMED_BROKER_APIS
from flyq.client.cluster.login import Login
from flyq.gateway.rest.topics import Rest
from flyq.model.errors import FlyqError, NotAuthorized, StorageFailed
from flyq.model.messages.core import Message
from flyq.model.security import ANONYMOUS
from flyq.net.client import ClientConnection
from flyq.protocol import apis
from flyq.protocol.apis import APIS, Api
from flyq.protocol.codec import decode_message
from flyq.protocol.request import Peer, Request
from tests.support.security.permission_cases import CASES

OPEN = (apis.API_VERSIONS, apis.AUTHENTICATE)
LISTINGS = {
    apis.METADATA, apis.DESCRIBE_TOPICS, apis.LIST_GROUPS, apis.DESCRIBE_USERS, apis.DESCRIBE_TOKENS,
    apis.DESCRIBE_SCHEMAS, apis.DESCRIBE_CANCELLATIONS,
}  # fmt: skip
"""APIs that every user may call; responses are filtered by the user's permissions."""
SILENT = {apis.GROUP_HEARTBEAT, apis.TRANSFER_RAFT}
"""APIs that block, or change which broker responds, when allowed; the others are enough."""


def request_of(api: Api, topic_id: int) -> Message:
    """The smallest that needs a right; about the topic that there is."""
    message = CASES[api].message if api in CASES else api.request()
    data = msgspec.to_builtins(message, builtin_types=(bytes,))
    return msgspec.convert(_with_topic(data, topic_id), type(message), builtin_types=(bytes,))


def _with_topic(data: Any, topic_id: int) -> Any:
    if isinstance(data, dict):
        return {key: topic_id if key == "topic_id" else _with_topic(value, topic_id) for key, value in data.items()}
    return [_with_topic(item, topic_id) for item in data] if isinstance(data, list) else data


async def outcome(connection: ClientConnection, api: Api, topic_id: int) -> str:
    """The response that a client receives."""

    async def send() -> Message:
        return (await connection.start_call(api, request_of(api, topic_id)))[0]

    return await outcome_of(send)


async def outcome_of(send: Callable[[], Awaitable[Message]]) -> str:
    """`denied` (whole or each item), or what a handler said."""
    try:
        async with asyncio.timeout(20):
            response = await send()
    except NotAuthorized:
        return "denied"
    except FlyqError as error:
        return f"orders: {error.message}"
    lists = [value for value in msgspec.structs.asdict(response).values() if isinstance(value, list)]
    items = [item for found in lists for item in found if hasattr(item, "error")]
    if items and all(item.error == NotAuthorized.code for item in items):
        return "denied"
    return str(response)


@pytest.mark.slow
@pytest.mark.parametrize("entry_point", ["password", "token"])
async def test_every_api(secure: Any, entry_point: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("flyq.model.limits.HELLO_TIMEOUT_MS", 600_000)  # one connection never logs in
    async with secure.connect() as client:
        await client.admin.create_topics(["orders"])
        topic_id = (await client.admin.describe_topics(["orders"]))["orders"].topic_id
        unprivileged, admin = await secure.user("nobody"), secure.admin_login
        if entry_point == "token":
            unprivileged, admin = [
                Login(token=await client.admin.create_token(one.user)) for one in (unprivileged, admin)
            ]
    counted: Counter[str] = Counter()
    unauthenticated, powerless, powerful = (
        await secure.open(),
        await secure.open(unprivileged),
        await secure.open(admin),
    )
    for api in APIS.values():
        if api in OPEN:
            continue
        assert await outcome(unauthenticated, api, topic_id) == "denied", api.name
        found = await outcome(powerless, api, topic_id)
        assert found == "denied" or (api in LISTINGS and not re.search("orders|admin|shop", found)), (api.name, found)
        if api not in SILENT and not api.name.startswith(("delete", "alter")):
            assert await outcome(powerful, api, topic_id) != "denied", api.name
            counted["allowed"] += 1
        counted["denied"] += 2
    for connection in (unauthenticated, powerless, powerful):
        assert not connection.is_closing, "a refusal ends no connection"
        connection.abort()
    print(f"{entry_point}: {dict(counted)}")


@pytest.mark.slow
async def test_every_api_from_another_broker(secure: Any) -> None:
    """A forwarding broker is trusted to name the principal, but not to authorize it."""
    async with secure.connect() as client:
        await client.admin.create_topics(["orders"])
        topic_id = (await client.admin.describe_topics(["orders"]))["orders"].topic_id
        await secure.user("nobody")
    entry_point = secure.broker.core._pipeline.forwarding
    counted: Counter[str] = Counter()
    for api in APIS.values():
        message = request_of(api, topic_id)

        async def send(principal: str, api: Api = api, message: Message = message) -> Message:
            request = Request(api, 1, 0, message, memoryview(b""), Peer(principal=principal))
            head, _ = await entry_point.receive(2, encode_forwarded(request, message), request.payload)
            return decode_message(api.response, head)

        if api.key not in LEADER_APIS and api.key not in NAMED_BROKER_APIS:
            assert "is not forwarded" in await outcome_of(partial(send, "User:admin")), api.name
            counted["closed"] += 1
            continue
        for principal in ("", ANONYMOUS, "User:nobody", "User:gone"):
            assert await outcome_of(partial(send, principal)) == "denied", (api.name, principal)
            counted["denied"] += 1
        if not api.name.startswith("delete"):
            assert await outcome_of(partial(send, "User:admin")) != "denied", api.name
            counted["allowed"] += 1
    print(f"peer: {dict(counted)}")


PAGES = [
    re.sub(r"\{(group|id)[^}]*\}", "shop", str(route.path)).replace("{name}", "orders")
    for route in Rest(lambda request: None, lambda: 0, lambda request: True).routes()
]


@pytest.mark.slow
async def test_every_page(secure: Any) -> None:
    async with secure.connect() as client:
        await client.admin.create_topics(["orders"])
        await secure.user("nobody")
        shown = {
            user_name: f"Authorization: Bearer {await client.admin.create_token(user_name)}"
            for user_name in ("nobody", "admin")
        }
    pages = (*PAGES, "/metrics")
    print(f"http: {7 * len(pages)} cases of {len(pages)} pages")
    for page in pages:
        status, head, _ = await secure.http(page)
        assert status == 401 and "WWW-Authenticate: Bearer" in head, page
        status, _, found = await secure.http(page, "Accept: text/html")
        assert status == 303, page
        status, _, found = await secure.http(page, shown["nobody"])
        assert status == 403 or "orders" not in str(found), (page, status, found)
        status, _, found = await secure.http(page, shown["admin"])
        assert status not in (401, 403), (page, found)
        assert (await secure.http(page, "Authorization: Bearer flyq_no"))[0] == 401
        assert (await secure.http(page, "Authorization: Basic YWRtaW46eA=="))[0] == 401
        assert (await secure.http(page, "Cookie: flyq_login=password:admin:99999999999999:00"))[0] == 401


@pytest.mark.slow
async def test_health_pages_name_no_files_to_unauthenticated_clients(secure: Any) -> None:
    """Why a broker fails is about a file most times, and its path names a topic."""
    async with secure.connect() as client:
        shown = f"Authorization: Bearer {await client.admin.create_token('admin')}"
    secure.broker.core.failure = StorageFailed("cannot write /data/topics/secrets-0")
    for page in ("/livez", "/readyz", "/healthz"):
        status, _, found = await secure.http(page)
        assert status == 503 and found["codes"] and "secrets" not in str(found), page
        assert "secrets" in str((await secure.http(page, shown))[2]), page


@pytest.mark.slow
async def test_the_login_page(secure: Any) -> None:
    status, head, page = await secure.http("/login")
    assert status == 200 and "<form" in page and "frame-ancestors 'none'" in head
    login = secure.admin_login
    wrong = await secure.http("/login", method="POST", body="user=admin&password=wrong")
    assert wrong[0] == 401 and "is wrong" in wrong[2]
    async with secure.connect() as client:
        token = await client.admin.create_token("admin")
        await client.admin.create_user("spacious", f" {'x' * 2_000} ")  # a password is taken as it is
    spacious = f"user=spacious&password=+{'x' * 2_000}+"
    for body in (f"user=admin&password={login.password}", spacious, f"user=&password={token}"):
        status, head, _ = await secure.http("/login", method="POST", body=body)
        assert status == 303
        [cookie] = [line.removeprefix("Set-Cookie: ") for line in head.split("\r\n") if line.startswith("Set-Cookie")]
        assert {"HttpOnly", "Secure", "SameSite=Strict"} <= set(cookie.split("; "))
        value = cookie.split(";")[0]
        assert (await secure.http("/v1/topics", f"Cookie: {value}"))[0] == 200
        assert (await secure.http("/v1/topics", f"Cookie: {value}", "Origin: https://evil.example"))[0] == 403
    link = ("Sec-Fetch-Site: cross-site", "Sec-Fetch-Dest: document", "Accept: text/html")
    status, head, _ = await secure.http("/ui/", *link)
    assert status == 303 and "Location: /login" in head
    assert (await secure.http("/login", *link))[0] == 200
    assert (await secure.http("/login", *link, method="POST", body=body))[0] == 403
    elsewhere = await secure.http("/login", "Origin: https://evil.example", method="POST", body=body)
    assert elsewhere[0] == 403


async def test_the_login_page_lets_browsers_name_its_origin(secure: Any) -> None:
    """Fetch standard, "append a request `Origin` header": a page with no-referrer posts its form as `Origin: null`."""
    _, head, _ = await secure.http("/login")
    assert "Referrer-Policy: same-origin" in head


@pytest.mark.slow
async def test_an_open_dashboard_ends_with_its_login(secure: Any) -> None:
    """The page stays open, its stream of events too; what comes there is for who may see it now."""
    async with secure.connect() as client:
        await client.admin.create_topics(["orders"])
        token = await client.admin.create_token("admin")
        assert (await secure.http("/v1/live?path=/v1/topics"))[0] == 401
        reader, writer = await asyncio.open_connection("127.0.0.1", secure.port, ssl=secure.tls)
        head = f"GET /v1/live?path=/v1/topics HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {token}\r\n\r\n"
        writer.write(head.encode())
        async with asyncio.timeout(20):
            await reader.readuntil(b'"name":"orders"')
        await client.admin.delete_token(token.split("_")[1])
        async with asyncio.timeout(60):
            assert b"orders" not in await reader.readuntil(b"AuthenticationFailed")
        writer.close()
