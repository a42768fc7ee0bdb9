"""A running client follows its credential files, and names a certificate that has expired."""

import asyncio
import datetime
import ssl

import pytest

import flyq
from flyq.cli.doctor.collector import collect
from flyq.client.credentials.login import Login
from flyq.errors import AuthenticationFailed, BrokerUnreachable
from flyq.health.checks.expiry import own_credential
from flyq.model.security import Acl, Operation, ResourceKind
from flyq.program import refusals
from flyq.program.runtime import make_target
from flyq.security.tls.certificates import KeyPair, issue_client
from flyq.security.tls.port_tls import client_tls
from tests.support.security.broker import NOW, accept_certificates, write_settings
from tests.support.security.issuer import AUDIENCE, Issuer
from tests.support.timeouts import HANG_SECONDS

pytestmark = pytest.mark.slow


def write_certificate(secure, days_left):
    authority = KeyPair(*((secure.directory / name).read_bytes() for name in ("authority.pem", "authority.key")))
    pair = issue_client(authority, "admin", NOW - datetime.timedelta(days=10), 10 + days_left)
    (file := secure.directory / "shop.pem").write_bytes(pair.certificate + pair.key)
    return str(file)


async def findings(file):
    facts = await collect(make_target(file, None, None), metrics=False)
    return [(finding.severity, finding.seen.partition(" at ")[0]) for finding in own_credential(facts)]


async def test_a_command_waits_for_a_password_that_arrives_late(secure, monkeypatch):
    monkeypatch.setattr(refusals, "CHECK_SECONDS", 0.05)
    monkeypatch.setattr(refusals, "GRACE_SECONDS", HANG_SECONDS)
    refused = asyncio.Event()
    target = make_target(write_settings(secure, user="admin", password=secure.admin_login.password), None, None)
    client = await target.client(lambda event: ("password is wrong" in event.message and refused.set()) or None)
    async with asyncio.timeout(HANG_SECONDS), client, refusals.failing_if_refused(client):
        await client.admin.create_topics(["orders"])
        connection = await client._cluster.any_connection()
        async with secure.connect() as operator:
            await operator.admin.alter_user("admin", "the new one")
        await connection.closed
        async with client.producer() as producer:
            sending = asyncio.ensure_future(producer.send_and_wait("orders", b"late"))
            await refused.wait()
            write_settings(secure, user="admin", password="the new one")
            assert (await sending).offset == 0


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
async def test_an_expired_certificate_is_named_and_its_renewal_is_used(secure, version):
    await accept_certificates(secure)
    context = client_tls(secure.client_settings.authority, write_certificate(secure, -1))
    context.maximum_version = version
    with pytest.raises(AuthenticationFailed, match=r"client certificate .*shop\.pem expired at"):
        await flyq.connect(f"127.0.0.1:{secure.port}", ssl=context).start()
    write_certificate(secure, 1)
    async with flyq.connect(f"127.0.0.1:{secure.port}", ssl=context) as client:
        assert "admin" in await client.admin.describe_users()


async def test_an_outage_behind_a_proxy_is_not_blamed_on_an_expired_certificate(secure):
    """Brokers that request no certificate accept a client that still has an old one."""

    async def close_after_hello(reader, writer):
        await reader.read(1)
        writer.close()

    context = client_tls(secure.client_settings.authority, write_certificate(secure, -1))
    login = {"user": "admin", "password": secure.admin_login.password}
    async with flyq.connect(f"127.0.0.1:{secure.port}", ssl=context, **login):
        pass
    async with await asyncio.start_server(close_after_hello, "127.0.0.1", 0) as proxy:
        with pytest.raises(BrokerUnreachable):
            await flyq.connect(f"127.0.0.1:{proxy.sockets[0].getsockname()[1]}", ssl=context, **login).start()


async def test_records_wait_through_an_outage_that_outlasts_the_session(secure):
    is_down, unreachable = False, asyncio.Event()

    async def token():
        if is_down:
            raise OSError("the provider is down")
        return issuer.mint("shop")

    def on_state(event):
        if "the provider is down" in event.message:
            unreachable.set()

    await secure.user("shop", [Acl("User:shop", Operation.WRITE, ResourceKind.TOPIC, "orders")])
    async with secure.connect() as admin:
        await admin.admin.create_topics({"orders": {"num_partitions": 1}})
    await secure.broker.stop()
    with Issuer() as issuer:
        section = {"ISSUER": issuer.url, "AUDIENCE": AUDIENCE, "PRINCIPALS": "sub=*"}
        variables = {f"FLYQ_OAUTH__SSO__{key}": value for key, value in section.items()}
        await secure.start(FLYQ_LISTEN__SESSION_MS="1000", **variables)
        client = secure.connect(Login(token=token), on_state=on_state)
        async with asyncio.timeout(HANG_SECONDS), client, client.producer() as producer:
            await producer.send_and_wait("orders", b"before")
            is_down = True
            if connection := client._cluster.ready_connection(1):
                await connection.closed
            delivery = await producer.send("orders", b"during")
            await unreachable.wait()
            is_down = False
            assert (await delivery).offset == 1


async def test_a_missing_token_is_not_blamed_on_the_brokers(secure):
    with pytest.raises(BrokerUnreachable, match=r"^cannot log in; .*raised ZeroDivisionError: division by zero$"):
        await flyq.connect(f"127.0.0.1:{secure.port}", token=lambda: 1 / 0).start()


async def test_doctor_warns_before_its_own_credential_expires(secure):
    await accept_certificates(secure)
    file = write_settings(secure, certificate=write_certificate(secure, 31))
    assert await findings(file) == []
    write_certificate(secure, 6)
    assert await findings(file) == [("info", "its client certificate expires")]
    write_certificate(secure, 4)
    assert await findings(file) == [("warning", "its client certificate expires")]
    write_certificate(secure, -1)
    assert await findings(file) == [("error", "its client certificate expired")]
    shop = await secure.user("shop")
    async with secure.connect() as client:
        token = await client.admin.create_token("shop", expires_ms=NOW + datetime.timedelta(days=1))
        await client.admin.rotate_password("shop", "the new one", overlap_ms=3_600_000)
    assert await findings(write_settings(secure, token=token)) == [("info", "its token expires")]
    previous = write_settings(secure, user="shop", password=shop.password)
    assert await findings(previous) == [("warning", "its password expires")]
    assert await findings(write_settings(secure, user="shop", password="the new one")) == []
