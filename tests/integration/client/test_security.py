"""Users, ACLs and quotas through the client, on a real broker. The test sets each connection's principal directly."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import flyq
from flyq.app.broker import Broker
from flyq.app.config import BrokerConfig, BrokerSection, ListenSection
from flyq.client.api import Client
from flyq.gateway import dispatcher, upgrade
from flyq.model import errors as e
from flyq.model.security import ANONYMOUS, Acl, Operation, ResourceKind, SecurityView
from flyq.protocol.request import Peer
from flyq.security.authn.scram import ScramClient, ScramServer
from flyq.security.authn.tokens import check_token
from tests.support.timeouts import HANG_SECONDS

ADMIN, SHOP = "User:admin", "User:shop"
EVERYTHING = Acl(ADMIN, Operation.ALL, ResourceKind.ALL, "*")
NONCE = "a-nonce-that-is-long-enough"


class FakeListener:
    """The broker's listener: every new connection is authenticated as `principal`."""

    def __init__(self, broker: Broker) -> None:
        self.broker = broker
        self.principal = ANONYMOUS

    def connect(self, principal: str) -> Client:
        self.principal = principal
        return flyq.connect(f"127.0.0.1:{self.broker.port}", request_timeout_ms=20_000)

    @property
    def view(self) -> SecurityView:
        return self.broker.core.image.security


@pytest.fixture
async def listener(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[FakeListener]:
    broker = Broker(BrokerConfig(broker=BrokerSection(data_dir=str(tmp_path / "data")), listen=ListenSection(port=0)))
    await broker.start()
    listener = FakeListener(broker)
    real: Callable[[Any], Peer] = upgrade.peer_of

    def peer_of(request: Any) -> Peer:
        peer = real(request)
        peer.principal = listener.principal
        return peer

    monkeypatch.setattr(upgrade, "peer_of", peer_of)
    monkeypatch.setattr(dispatcher, "peer_of", peer_of)
    yield listener
    await broker.stop()


async def test_users_and_tokens(listener: FakeListener) -> None:
    async with listener.connect(ANONYMOUS) as client:
        admin = client.admin
        await admin.create_user("ann", "open sesame")
        await admin.create_user("ci")
        with pytest.raises(e.UserExists):
            await admin.create_user("ann")
        text = await admin.create_token("ci", scopes=[Operation.READ], note="builds")
        users = await admin.describe_users()
        assert {name: (user.password, user.tokens) for name, user in users.items()} == {
            "ann": (True, 0), "ci": (False, 1),
        }  # fmt: skip
        token = check_token(listener.view, text, 0)
        assert (token.principal, token.scopes, token.note) == ("User:ci", (Operation.READ,), "builds")
        log_in(listener.view, "ann", "open sesame")
        await admin.alter_user("ann", "swordfish")
        with pytest.raises(e.AuthenticationFailed):
            log_in(listener.view, "ann", "open sesame")
        log_in(listener.view, "ann", "swordfish")
        await admin.alter_token(token.token_id, expires_ms=5)
        with pytest.raises(e.AuthenticationFailed):
            check_token(listener.view, text, 6)
        await admin.delete_token(token.token_id)
        with pytest.raises(e.UnknownToken):
            await admin.delete_token(token.token_id)
        await admin.delete_user("ann")
        assert list(await admin.describe_users()) == ["ci"]


def log_in(view: SecurityView, name: str, password: str) -> None:
    def credential(user: str) -> Any:
        found = view.user(user)
        return None if found is None else found.scram

    client, server = (
        ScramClient(name, password, NONCE),
        ScramServer(lambda user: list(filter(None, [credential(user)])), view.secret, NONCE),
    )
    client.check(server.final(client.final(server.first(client.first()))))


async def test_acls_are_enforced_for_every_user(listener: FakeListener) -> None:
    async with listener.connect(ADMIN) as client:
        admin = client.admin
        await admin.create_topics(["orders", "secrets"])
        await admin.create_user("admin")
        await admin.create_user("shop")
        assert await admin.alter_acls([EVERYTHING]) == (1, 0)
        await admin.enforce_acls(True)
        assert await admin.are_acls_enforced()
        await admin.alter_acls(
            [
                Acl(SHOP, Operation.WRITE, ResourceKind.TOPIC, "ord", prefix=True),
                Acl(SHOP, Operation.READ, ResourceKind.TOPIC, "orders"),
                Acl(SHOP, Operation.READ, ResourceKind.GROUP, "shop"),
            ]
        )
        response = await admin.check_access(SHOP, Operation.WRITE, ResourceKind.TOPIC, "orders")
        assert (response.allowed, response.reason) == (True, "matched ACL: allow User:shop write on topic ord*")
        async with client.producer() as producer:
            await producer.send_and_wait("secrets", b"plan")
        async with listener.connect(SHOP) as shop:
            assert [topic.name for topic in await shop.admin.list_topics()] == ["orders"]
            async with shop.producer() as producer:
                await producer.send_and_wait("orders", b"one")
            async with shop.consumer("orders", group_id="shop", auto_offset_reset="earliest") as consumer:
                assert (await consumer.getone()).value == b"one"
            for attempt in (
                shop.admin.delete_topics(["orders"]),
                shop.admin.create_topics(["more"]),
                shop.admin.describe_topics(["secrets"]),
                shop.admin.alter_acls([Acl(SHOP, Operation.ALL, ResourceKind.ALL, "*")]),
                shop.admin.create_user("friend"),
                shop.admin.describe_cluster(),
            ):
                with pytest.raises(e.NotAuthorized):
                    await attempt
            assert await shop.admin.describe_users() == {}
        await admin.alter_acls(remove=[acl for acl in await admin.describe_acls() if acl.principal == SHOP])
        await admin.enforce_acls(False)


async def test_an_anonymous_client_is_denied_once_acls_are_enforced(listener: FakeListener) -> None:
    async with listener.connect(ADMIN) as client:
        await client.admin.create_topics(["orders"])
        await client.admin.create_user("admin")
        await client.admin.alter_acls([EVERYTHING])
        await client.admin.enforce_acls(True)
        with pytest.raises(e.NotAuthorized, match="authentication required"):
            async with listener.connect(ANONYMOUS) as anonymous:
                await anonymous.admin.list_topics()


async def test_an_anonymous_client_cannot_enable_acl_enforcement(listener: FakeListener) -> None:
    async with listener.connect(ANONYMOUS) as client:
        await client.admin.alter_acls([EVERYTHING])
        with pytest.raises(e.NotAuthorized, match="authenticate as a user"):
            await client.admin.enforce_acls(True)
        await client.admin.create_topics(["orders"])


async def test_quotas(listener: FakeListener) -> None:
    async with listener.connect(ANONYMOUS) as client:
        admin = client.admin
        assert await admin.alter_quota("User:*", {"connections": 9}) == {"connections": 9}
        await admin.alter_quota("address:2001:DB8::0/32", {"requests_per_second": 100})
        assert await admin.describe_quotas() == {
            "User:*": {"connections": 9},
            "address:2001:db8::/32": {"requests_per_second": 100},
        }
        with pytest.raises(e.InvalidRequest, match="did you mean 'connections'"):
            await admin.alter_quota("User:*", {"conections": 9})
        with pytest.raises(e.InvalidRequest, match="not an IP address"):
            await admin.alter_quota("address:here", {"connections": 9})
        assert await admin.alter_quota("User:*", remove=["connections"]) == {}


async def test_an_acl_with_an_inapplicable_operation_is_refused(listener: FakeListener) -> None:
    async with listener.connect(ANONYMOUS) as client:
        with pytest.raises(e.InvalidRequest, match="read does not apply to cluster"):
            await client.admin.alter_acls([Acl(SHOP, Operation.READ, ResourceKind.CLUSTER, "cluster")])


@pytest.mark.parametrize("group", [None, "shop"])
async def test_a_pattern_matches_only_readable_topics(listener: FakeListener, group: str | None) -> None:
    async with asyncio.timeout(60), listener.connect(ADMIN) as client:
        await client.admin.create_topics(["in.a", "out", "secrets"])
        await client.admin.create_user("admin")
        await client.admin.create_user("shop")
        await client.admin.alter_acls(
            [
                EVERYTHING,
                Acl(SHOP, Operation.ALL, ResourceKind.TOPIC, "in.", prefix=True),
                Acl(SHOP, Operation.READ, ResourceKind.TOPIC, "__", prefix=True),
                Acl(SHOP, Operation.WRITE, ResourceKind.TOPIC, "out"),
                Acl(SHOP, Operation.READ, ResourceKind.GROUP, "shop"),
            ]
        )
        await client.admin.enforce_acls(True)
        async with listener.connect(SHOP) as shop, shop.consumer(pattern=".*", group_id=group) as consumer:
            assert {tp.topic for tp in consumer.assignment} == {"in.a"}
            await client.admin.delete_topics(["in.a"])
            await client.admin.create_topics(["in.b"])
            await shop.producer().send_and_wait("in.b", b"1")
            assert (await consumer.getone()).topic == "in.b"
            with pytest.raises(e.NotAuthorized):
                await shop.consumer("secrets", wait_for_topics=True).start()


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["group", "queue"])
async def test_a_missing_permission_is_raised_and_stops_a_run(listener: FakeListener, kind: str) -> None:
    async def handle(method, record, producer):
        calls.append(method)
        result = getattr(producer, method)("out", [b"v"] if method == "send_many" else b"v")
        await (result if asyncio.iscoroutine(result) else asyncio.sleep(0))

    calls, methods = [], ["send", "send_and_wait", "send_nowait", "send_many"]
    rights = [(Operation.READ, ResourceKind.TOPIC, "*"), (Operation.READ, ResourceKind.GROUP, "g")]
    rights.append((Operation.WRITE, ResourceKind.TOPIC, "dead"))
    async with listener.connect(ADMIN) as client:
        await client.admin.create_topics(["in", "out", "dead"])
        await client.producer().send_and_wait("in", b"v")
        await client.admin.create_user("admin")
        await client.admin.create_user("shop")
        await client.admin.alter_acls([EVERYTHING, *(Acl(SHOP, *right) for right in rights)])
        await client.admin.enforce_acls(True)
    async with listener.connect(SHOP) as shop, shop.producer() as producer:
        with pytest.raises(flyq.errors.NotAuthorized, match="write topic out"):
            await producer.send("out", b"v")
        for method in methods:
            async with (shop.consumer if kind == "group" else shop.worker)("in", group_id="g") as reader:
                run = reader.run(partial(handle, method), producer=producer, dead_letter_topic="dead")
                with pytest.raises(flyq.errors.HandlerFailed, match="NotAuthorized"):
                    await asyncio.wait_for(run, HANG_SECONDS)
        assert calls == methods and [batch async for batch in shop.read("dead")] == []
