"""Certificates on the client port: invalid ones, reloading without a restart, and client certificates."""

from __future__ import annotations

import datetime
import shutil
import ssl
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest

from flyq.client.cluster.login import Login
from flyq.model.errors import AuthenticationFailed, BrokerUnreachable
from flyq.model.messages import core as m
from flyq.model.security import Acl, Operation, ResourceKind
from flyq.program.runtime import Target
from flyq.protocol import apis
from flyq.security.tls.certificates import NODE_DAYS, KeyPair, create_authority, issue_node
from flyq.security.tls.identity import Identity
from flyq.security.tls.port_tls import client_tls

pytestmark = pytest.mark.slow

NOW = datetime.datetime.now(datetime.UTC)
LONG_AGO = NOW - datetime.timedelta(days=NODE_DAYS + 2)
HOSTS = ("127.0.0.1", "localhost")


@pytest.fixture
async def secure(secure: Any) -> Any:
    """A broker that uses node.pem for clients only. test_renewal.py covers a certificate shared with peers."""
    await secure.broker.stop()
    certificate, key = (
        shutil.copy(secure.directory / "1" / name, secure.directory) for name in ("node.pem", "node.key")
    )
    await secure.start(FLYQ_PEER__CERTIFICATE=certificate, FLYQ_PEER__KEY=key)
    return secure


def own_authority(secure: Any) -> KeyPair:
    directory: Path = secure.directory
    return KeyPair((directory / "authority.pem").read_bytes(), (directory / "authority.key").read_bytes())


def put(secure: Any, pair: KeyPair) -> None:
    """In the place of what the broker shows; it looks now, not in some seconds."""
    (secure.directory / "1" / "node.key").write_bytes(pair.key)
    (secure.directory / "1" / "node.pem").write_bytes(pair.certificate)
    assert secure.broker._tls.reload()


def expired(authority: KeyPair) -> KeyPair:
    return issue_node(authority, Identity("c", 1), LONG_AGO, HOSTS)


def of_another_name(authority: KeyPair) -> KeyPair:
    return issue_node(authority, Identity("c", 1), NOW, ["broker.example.org"])


def of_another_authority(_: KeyPair) -> KeyPair:
    return issue_node(create_authority("c", NOW), Identity("c", 1), NOW, HOSTS)


def self_signed(_: KeyPair) -> KeyPair:
    return create_authority("c", NOW)


@pytest.mark.parametrize(
    ("make", "expected_message"),
    [
        (expired, "certificate has expired"),
        (of_another_name, "not valid for '127.0.0.1'"),
        (of_another_authority, "unable to get local issuer certificate"),
        (self_signed, "self-signed certificate"),
    ],
)
async def test_a_client_refuses_a_certificate_that_is_not_the_brokers(
    secure: Any, make: Callable[[KeyPair], KeyPair], expected_message: str
) -> None:
    kept = await secure.open(secure.admin_login)
    authority = own_authority(secure)
    put(secure, make(authority))
    with pytest.raises(BrokerUnreachable) as caught:
        await secure.open(secure.admin_login)
    assert expected_message in caught.value.message.replace("self signed", "self-signed")
    await kept.call(apis.METADATA, m.MetadataRequest(), m.MetadataResponse, timeout=20)  # keeps what it has
    put(secure, issue_node(authority, Identity("c", 1), NOW, HOSTS))
    (await secure.open(secure.admin_login)).abort()  # bound to the new one
    kept.abort()


async def test_invalid_certificate_files_change_nothing(secure: Any, caplog: pytest.LogCaptureFixture) -> None:
    new = issue_node(own_authority(secure), Identity("c", 1), NOW, HOSTS)
    (secure.directory / "1" / "node.pem").write_bytes(new.certificate)  # its key has not come yet
    for _ in range(2):
        assert not secure.broker._tls.reload()
    assert caplog.text.count("keeping the current listener certificate") == 1
    (await secure.open(secure.admin_login)).abort()
    put(secure, new)


async def test_a_plaintext_client_gets_a_clear_error(secure: Any) -> None:
    with pytest.raises(BrokerUnreachable, match="it may require TLS: pass ssl="):
        async with secure.connect(Login(), ssl=None):
            pass
    with pytest.raises(BrokerUnreachable, match=r"verification failed: .*CA file as ssl="):
        async with secure.connect(Login(), ssl=True):
            pass
    assert secure.broker._tls.current.context.minimum_version == ssl.TLSVersion.TLSv1_2
    old = secure.tls
    old.maximum_version = ssl.TLSVersion.TLSv1_2
    (await secure.open(secure.admin_login, old)).abort()


async def test_a_client_certificate_determines_the_principal(secure: Any, tmp_path: Path) -> None:
    clients, untrusted = create_authority("clients", NOW), create_authority("strangers", NOW)
    files = {}
    for name, authority in (("known", clients), ("false", untrusted)):
        pair = issue_node(authority, Identity("clients", 5), NOW)  # its common name is node-5
        files[name] = tmp_path / f"{name}.pem"
        files[name].write_bytes(pair.certificate + pair.key)
    (tmp_path / "clients.pem").write_bytes(clients.certificate)
    await secure.broker.stop()
    await secure.start(
        FLYQ_LISTEN__CLIENT_AUTHORITY=str(tmp_path / "clients.pem"), FLYQ_LISTEN__PRINCIPALS="CN=node-5 -> shop"
    )
    shown = {name: client_tls(secure.client_settings.authority, str(file)) for name, file in files.items()}
    assert (await secure.http("/v1/topics", context=shown["known"]))[0] == 401  # there is no such user yet
    async with secure.connect() as client:
        await client.admin.create_topics(["orders"])
        await client.admin.create_user("shop")
        await client.admin.alter_acls([Acl("User:shop", Operation.READ, ResourceKind.TOPIC, "orders")])
        async with secure.connect(Login(), ssl=shown["known"]) as shop:
            assert [topic.name for topic in await shop.admin.list_topics()] == ["orders"]
        assert (await secure.http("/v1/topics", context=shown["known"]))[0] == 200
        with pytest.raises(BrokerUnreachable):
            await secure.open(context=shown["false"])
        await client.admin.delete_user("shop")
        assert (await secure.http("/v1/topics", context=shown["known"]))[0] == 401
    with pytest.raises(AuthenticationFailed):
        await secure.open(Login("shop", "x"))


async def test_an_outdated_ca_file_is_named(secure: Any, tmp_path: Path) -> None:
    outdated = tmp_path / "outdated.pem"
    outdated.write_bytes(create_authority(secure.broker.core.cluster_id, NOW).certificate)
    settings = msgspec.structs.replace(secure.client_settings, authority=str(outdated))
    for connect in (lambda: secure.connect(ssl=str(outdated)), Target(settings).connect):
        with pytest.raises(BrokerUnreachable) as raised:
            async with connect():
                pass
        message = raised.value.message
        assert f"{outdated} lacks the CA of the broker's certificate" in message and "was replaced" in message
        assert "cluster's CA file" not in message
