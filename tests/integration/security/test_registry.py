"""Logins, ACLs and the audit log of the schema registry."""

import base64
from pathlib import Path

import aiohttp
import pytest

from flyq.gateway.protocol import GatewayProtocol
from flyq.host.os_filesystem import OsFileSystem
from flyq.model.security import Acl, Operation, ResourceKind
from flyq.security.audit.files import contents
from flyq.security.audit.log import CHANGE, DENIED, read_line
from tests.support.registry import Registry, framed, record, referring

pytestmark = pytest.mark.slow


def basic(user, password):
    return "Basic " + base64.b64encode(f"{user}:{password}".encode()).decode()


@pytest.fixture
async def registry_for(secure):
    """Returns the registry as a client with this `Authorization` header sees it."""
    async with aiohttp.TCPConnector(ssl=secure.tls) as connector:
        yield lambda header: Registry(
            f"127.0.0.1:{secure.port}",
            "https",
            connector=connector,
            headers={"Authorization": header} if header else {},
        )


async def test_logins(secure, registry_for, monkeypatch):
    bob = await secure.user("bob")
    async with secure.connect() as client:
        token = await client.admin.create_token("bob")
    for header in (basic("bob", bob.password), basic("anyone", token), f"Bearer {token}"):
        assert await registry_for(header).get("/subjects") == []
    for header in ("", basic("bob", "wrong"), "Basic !", basic("bob", token[:-4] + "AAAA")):
        assert await registry_for(header).error("GET", "/schemas/ids/1") == 40101
    assert "WWW-Authenticate: Basic" in (await secure.http("/registry/subjects"))[1]
    assert (await secure.http("/v1/topics", f"Authorization: {basic('bob', bob.password)}"))[0] == 401
    monkeypatch.setattr(GatewayProtocol, "is_confidential", property(lambda _: False, lambda *_: None), raising=False)
    assert await registry_for(basic("bob", bob.password)).error("GET", "/subjects", text="only over TLS") == 40101


async def test_a_subject_follows_the_acls_of_its_topic(secure, registry_for):
    async def user(name, operation):
        login = await secure.user(name, [Acl(f"User:{name}", operation, ResourceKind.TOPIC, "orders")])
        return registry_for(basic(name, login.password))

    admin = registry_for(basic(secure.admin_login.user, secure.admin_login.password))
    reader, writer, owner = [await user(it.value, it) for it in (Operation.READ, Operation.WRITE, Operation.ALTER)]
    secret = await admin.register("secret-value", record("secret"))
    await admin.register("shared", record("shared"))

    assert await reader.error("POST", "/subjects/orders-value/versions", record("a")) == 40301
    assert await writer.register("orders-value", record("a")) == await writer.register("orders-value", record("a"))
    assert await reader.get("/subjects") == [it["subject"] for it in await reader.get("/schemas")] == ["orders-value"]
    assert await reader.schema(secret) == record("secret")["schema"]
    assert await reader.get(f"/schemas/ids/{secret}/versions") == []
    for method, path, body in (
        ("GET", "/subjects/secret-value/versions/1", None),
        ("GET", "/subjects/absent-value/versions", None),
        ("GET", "/subjects/shared/versions/1", None),
        ("POST", "/subjects/orders/versions", record()),
        ("POST", "/subjects/orders-key/versions", referring("secret-value")),
        ("POST", "/compatibility/subjects/orders-value/versions", referring("secret-value")),
        ("POST", "/subjects/orders-value", referring("secret-value")),
        ("POST", "/subjects/orders-key/versions", record() | {"id": 99}),
        ("PUT", "/config/orders-value", {"compatibility": "NONE"}),
        ("DELETE", "/subjects/orders-value", None),
    ):
        assert await writer.error(method, path, body) == 40301
    for path, body in (("/config", {"compatibility": "NONE"}), ("/owner", {"owner": "external"})):
        assert await owner.error("PUT", path, body) == 40301
    await admin.register("orders-key", referring("shared"))
    assert (await reader.get("/subjects/shared/versions/1"))["version"] == 1, "its deserializer needs the reference"
    await owner.ok("PUT", "/config/orders-value", {"compatibility": "NONE"})
    await owner.ok("DELETE", "/subjects/orders-value/versions/1")

    directory = Path(secure.broker._config.broker.data_dir)
    await secure.broker.stop()
    lines = [read_line(data) for _, text in contents(OsFileSystem(), str(directory)) for data in text.splitlines()]
    changes = [(it.who, it.about) for it in lines if it.event == CHANGE and "orders-value" in it.about]
    assert changes == [
        ("User:write", "register schema orders-value"),
        ("User:alter", 'alter schemas orders-value (set config to {"compatibility": "NONE"})'),
        ("User:alter", "alter schemas orders-value (delete version 1)"),
    ]
    denials = {(it.who, it.outcome) for it in lines if it.event == DENIED}
    assert ("User:write", "User:write may not describe topic secret") in denials


async def test_a_decoded_record_names_only_a_visible_subject(secure, registry_for):
    admin = registry_for(basic(secure.admin_login.user, secure.admin_login.password))
    hidden = await admin.register("hidden-value", record("a"))
    shared = await admin.register("hidden-key", record("b"))
    await admin.register("shown-value", record("b"))
    await secure.user("ann", [Acl("User:ann", Operation.READ, ResourceKind.TOPIC, "shown")])
    async with secure.connect() as client, client.producer() as producer:
        token = await client.admin.create_token("ann")
        await client.admin.create_topics({"shown": {"num_partitions": 1}})
        await producer.send_and_wait("shown", framed(hidden), key=framed(shared))
    url, headers = f"https://127.0.0.1:{secure.port}/v1/topics/shown/records", {"Authorization": f"Bearer {token}"}
    async with aiohttp.request("GET", url, headers=headers, ssl=secure.tls) as response:
        (found,) = (await response.json())["records"]
    for field in found["decoded"].values():
        assert field.pop("fingerprint")
    assert found["decoded"] == {
        "key": {"schema_id": shared, "type": "AVRO", "subject": "shown-value", "version": 1, "json": '{"b":1}'},
        "value": {"schema_id": hidden, "type": "AVRO", "json": '{"a":1}'},
    }
