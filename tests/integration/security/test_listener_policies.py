"""Every client port applies the same login delays, keepalive and limits."""

import asyncio
import contextlib
import socket

import aiohttp
import pytest

from flyq.client.cluster.bootstrap import Address
from flyq.client.cluster.login import Login, open_connection
from flyq.host.ports import free_ports
from flyq.kafka.tables.handshake import SaslAuthenticateRequest, SaslHandshakeRequest
from flyq.model.errors import AuthenticationFailed, FlyqError
from flyq.model.limits import DEAD_CLIENT_SECONDS
from flyq.security.authn import attempts
from flyq.security.authn.scram import ScramClient
from tests.support.kafka.listener import raw_client
from tests.support.timeouts import HANG_SECONDS
from tests.support.waiting import until

pytestmark = pytest.mark.slow

HOST = "127.0.0.1"


async def native(port, tls, password):
    try:
        login = Login("admin", password)
        (await open_connection(Address(HOST, port), login, client_id="", ssl=tls, timeout=HANG_SECONDS)).abort()
    except AuthenticationFailed:
        return False
    return True


async def login_form(port, tls, password):
    url, form = f"{'https' if tls else 'http'}://{HOST}:{port}/login", {"user": "admin", "password": password}
    async with (
        aiohttp.ClientSession() as http,
        http.post(url, data=form, ssl=tls or False, allow_redirects=False) as response,
    ):
        if response.status != 401:
            response.raise_for_status()
        return response.status == 303


async def kafka_plain(port, tls, password):
    async with raw_client(f"{HOST}:{port}", tls) as raw:
        await raw.call(SaslHandshakeRequest("PLAIN"))
        return not (await raw.call(SaslAuthenticateRequest(f"\0admin\0{password}".encode()))).error_code


async def kafka_scram(port, tls, password):
    scram = ScramClient("admin", password, "a-nonce-that-is-long-enough")
    async with raw_client(f"{HOST}:{port}", tls) as raw:
        await raw.call(SaslHandshakeRequest("SCRAM-SHA-256"))
        challenge = await raw.call(SaslAuthenticateRequest(scram.first()))
        return not (await raw.call(SaslAuthenticateRequest(scram.final(bytes(challenge.auth_bytes))))).error_code


@pytest.fixture
async def start(secure):
    """Restart the broker with a TLS and a plain text listener. Return (function, port, TLS) per login method."""

    async def start(**settings):
        await secure.broker.stop()
        client, kafka = free_ports(2)
        other = {
            "PORT": client,
            "KAFKA_PORT": kafka,
            "HOST": HOST,
            "ADVERTISE": HOST,
            "KAFKA_ADVERTISE": HOST,
            "TLS": "false",
        }
        settings |= {f"FLYQ_LISTENERS__OTHER__{key}": str(value) for key, value in other.items()}
        await secure.start(FLYQ_KAFKA__ENABLED="true", FLYQ_KAFKA__PORT="0", **settings)
        default_kafka = int(secure.broker.kafka_address.rpartition(":")[2])
        return [
            (log_in, port, tls)
            for tls, *ports in ((secure.tls, secure.port, default_kafka), (None, client, kafka))
            for port, functions in zip(ports, ((native, login_form), (kafka_plain, kafka_scram)), strict=True)
            for log_in in functions
        ]

    return start


@contextlib.asynccontextmanager
async def silent_client(secure, port, tls):
    counts = secure.broker._gateway.counts
    await until(lambda: not counts.open)
    reader, writer = await asyncio.open_connection(HOST, port, ssl=tls)
    try:
        await until(lambda: counts.open or reader.at_eof())
        yield reader
    finally:
        writer.transport.abort()


async def test_an_old_password_is_delayed_and_the_right_one_is_not(secure, start, monkeypatch):
    monkeypatch.setattr(attempts, "INTERVAL", 600.0)
    methods, delayed, loop = await start(), [], asyncio.get_running_loop()
    call_later = loop.call_later

    def hold_penalties(delay, callback, *args, **kwargs):
        if delay == attempts.PENALTY:
            delayed.append(lambda: callback(*args))
            delay = 3600
        return call_later(delay, callback, *args, **kwargs)

    monkeypatch.setattr(loop, "call_later", hold_penalties)
    for log_in, port, tls in methods:
        assert [await log_in(port, tls, "old password") for _ in range(2)] == [False, False]
        third = asyncio.create_task(log_in(port, tls, "old password"))
        await until(lambda third=third: delayed or third.done())
        secure.broker.core.registry.sweep(loop.time() + 11)  # the login deadline must not cut the delay short
        assert await log_in(port, tls, secure.admin_login.password)
        assert not third.done(), (log_in, tls)
        delayed.pop()()
        assert await third is False


async def test_many_instances_with_an_old_password_lock_nobody_out(secure, start, monkeypatch):
    monkeypatch.setattr(attempts, "INTERVAL", 600.0)
    monkeypatch.setattr(attempts, "PENALTY", 0.001)
    methods, expired, current = await start(), secure.admin_login.password, "the new long password"
    async with secure.connect() as client:
        await client.admin.rotate_password("admin", current, overlap_ms=60_000)
    monkeypatch.setattr(secure.broker.core.logins, "wall_ms", lambda: 2**45)
    for log_in, port, tls in methods[4:]:
        old = expired if log_in is kafka_scram else "old password"
        assert not any(await asyncio.gather(*(log_in(port, tls, old) for _ in range(2 * attempts.BURST))))
        assert not await log_in(port, tls, expired)
        assert await log_in(port, tls, current)


@pytest.mark.parametrize("ending", ["disconnect", "shutdown"])
async def test_a_delayed_login_holds_nothing_after_its_connection_ends(secure, monkeypatch, ending):
    monkeypatch.setattr(attempts, "INTERVAL", 600.0)
    registry = secure.broker.core.registry
    for _ in range(2):
        await native(secure.port, secure.tls, "old password")
    third = asyncio.create_task(native(secure.port, secure.tls, "old password"))
    await until(lambda: any(connection.peer.login_delay for connection in registry.connections))
    if ending == "shutdown":
        await secure.broker.stop()
        assert await third is False
    third.cancel()
    await until(lambda: not registry.connections and not registry.budget.used)


async def test_the_kernel_probes_silent_hosts(secure, start, monkeypatch):
    methods, accepted = await start(), []
    counts = secure.broker._gateway.counts
    monkeypatch.setattr(
        counts,
        "admit",
        lambda owner, transport, admit=counts.admit: accepted.append(transport) or admit(owner, transport),
    )
    for _, port, tls in methods[::2]:
        async with silent_client(secure, port, tls):
            option = accepted.pop().get_extra_info("socket").getsockopt
            names = socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL, socket.TCP_KEEPCNT, socket.TCP_USER_TIMEOUT
            idle, interval, probes, timeout_ms = (option(socket.IPPROTO_TCP, name) for name in names)
            assert option(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
            assert idle + interval * probes == timeout_ms / 1000 == DEAD_CLIENT_SECONDS


async def test_all_ports_share_the_connection_limit(secure, start):
    methods = await start(FLYQ_LIMITS__MAX_CONNECTIONS="1", FLYQ_LIMITS__HELLO_TIMEOUT_MS="60000")
    counts = secure.broker._gateway.counts
    for (log_in, port, tls), (_, *other) in zip(methods, reversed(methods), strict=True):
        refused = counts.refused
        async with silent_client(secure, *other):
            with pytest.raises((FlyqError, OSError, EOFError, aiohttp.ClientError)):
                await log_in(port, tls, secure.admin_login.password)
        assert counts.refused == refused + 1
        await until(lambda: not counts.open)
        assert await log_in(port, tls, secure.admin_login.password)


async def test_silent_clients_are_closed_after_the_configured_time(secure, start, monkeypatch):
    monkeypatch.setattr("flyq.model.limits.HELLO_TIMEOUT_MS", 3_600_000)
    for _, port, tls in (await start(FLYQ_LIMITS__HELLO_TIMEOUT_MS="200"))[::2]:
        async with silent_client(secure, port, tls) as reader, asyncio.timeout(HANG_SECONDS):
            assert await reader.read() == b""
