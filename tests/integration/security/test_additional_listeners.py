"""TLS, host names, logins and connection limits on additional listeners, and TLS files as Kubernetes mounts them."""

from __future__ import annotations

import asyncio
import datetime
import os
import ssl
from pathlib import Path
from typing import Any

import pytest

import flyq
from flyq.app import tls as app_tls
from flyq.security.tls.certificates import KeyPair, create_authority, issue_node
from flyq.security.tls.identity import Identity

pytestmark = pytest.mark.slow

NOW = datetime.datetime.now(datetime.UTC)


async def restart(secure: Any, **listener: object) -> int:
    await secure.broker.stop()
    await secure.start(**{f"FLYQ_LISTENERS__OUT__{key.upper()}": str(value) for key, value in listener.items()})
    return int(secure.broker.listener_addresses["client-out"].rpartition(":")[2])


async def status(port: int, context: ssl.SSLContext | None, host: str, path: str = "/livez") -> int:
    reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=context)
    writer.write(f"GET {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n".encode())
    line = await reader.readline()
    writer.transport.abort()
    return int(line.split()[1])


async def test_a_listener_inherits_tls_and_logins_but_has_its_own_host_names(
    secure: Any, caplog: pytest.LogCaptureFixture
) -> None:
    port = await restart(secure, port=0, advertise="out.test", names="lb.test")
    assert "listeners.out advertises out.test, which" in caplog.text
    assert [await status(port, secure.tls, host) for host in ("out.test", "lb.test", "other.test")] == [200, 200, 403]
    assert "add it to listeners.out.names" in caplog.text
    assert await status(secure.port, secure.tls, "out.test") == 403
    assert await status(port, secure.tls, "out.test", "/v1/topics") == 401


async def test_a_plaintext_listener_requires_a_login_and_shares_the_connection_limit(secure: Any) -> None:
    port, login = await restart(secure, port=0, tls="false"), secure.admin_login
    assert await status(port, None, "localhost", "/v1/topics") == 401
    async with flyq.connect(f"127.0.0.1:{port}", user=login.user, password=login.password) as client:
        assert [broker.port for broker in (await client.admin.describe_cluster()).brokers] == [port]
        counts = secure.broker._gateway.counts
        counts.limit = 1
        with pytest.raises((OSError, IndexError, AssertionError)):
            assert await status(secure.port, secure.tls, "localhost") == 200
        assert counts.refused


def mount(directory: Path, version: str, files: dict[str, bytes]) -> None:
    """Write files as the kubelet does: each is a link into `..data`, a link that is replaced atomically."""
    (directory / version).mkdir(parents=True)
    for name, content in files.items():
        (directory / version / name).write_bytes(content)
        (directory / version / name).chmod(0o440)
        if not (directory / name).is_symlink():
            (directory / name).symlink_to(f"..data/{name}")
    (directory / "..data_tmp").symlink_to(version)
    os.replace(directory / "..data_tmp", directory / "..data")


async def presented(port: int, authority: KeyPair) -> bytes:
    context = ssl.create_default_context(cadata=authority.certificate.decode())
    _, writer = await asyncio.open_connection("127.0.0.1", port, ssl=context)
    certificate = writer.get_extra_info("ssl_object").getpeercert(True)
    writer.transport.abort()
    return bytes(certificate)


async def test_every_certificate_in_a_secret_volume_is_renewed_without_a_restart(
    secure: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(app_tls, "RELOAD_INTERVAL_SECONDS", 0.02)
    caplog.set_level("INFO", "flyq.broker")
    own = KeyPair(*((secure.directory / f"authority.{kind}").read_bytes() for kind in ("pem", "key")))
    public, identity = create_authority("public", NOW), Identity(secure.broker.core.cluster_id, 1)
    volume = tmp_path / "secret"

    def issue(version: str) -> list[bytes]:
        node, out = (issue_node(authority, identity, NOW, ["127.0.0.1"]) for authority in (own, public))
        files = {"tls.crt": node.certificate, "tls.key": node.key, "out.crt": out.certificate, "out.key": out.key}
        mount(volume, version, {**files, "ca.crt": own.certificate})
        return [ssl.PEM_cert_to_DER_cert(pair.certificate.decode()) for pair in (node, out)]

    first = issue("..1")
    settings = {"FLYQ_LISTENERS__OUT__PORT": "0", "FLYQ_PEER__AUTHORITY": f"{volume}/ca.crt"}
    for section, stem in (("LISTEN", "tls"), ("PEER", "tls"), ("LISTENERS__OUT", "out")):
        settings |= {
            f"FLYQ_{section}__CERTIFICATE": f"{volume}/{stem}.crt",
            f"FLYQ_{section}__KEY": f"{volume}/{stem}.key",
        }
    await secure.broker.stop()
    await secure.start(**settings)
    ports = ((secure.port, own), (int(secure.broker.listener_addresses["client-out"].rpartition(":")[2]), public))
    assert [await presented(*port) for port in ports] == first
    second = issue("..2")
    async with asyncio.timeout(60):
        while [await presented(*port) for port in ports] != second:  # noqa: ASYNC110
            await asyncio.sleep(0.02)
    assert "loaded the new peer certificate" in caplog.text


async def test_each_port_reports_an_advertised_host_that_it_did_not_bind(secure: Any) -> None:
    await secure.broker.stop()
    await secure.start(
        FLYQ_KAFKA__ENABLED="true",
        FLYQ_KAFKA__PORT="0",
        FLYQ_KAFKA__ADVERTISE="kafka.test",
        FLYQ_LISTENERS__OUT__PORT="0",
        FLYQ_LISTENERS__OUT__ADVERTISE="out.test",
        FLYQ_LISTENERS__OUT__KAFKA_PORT="0",
        FLYQ_LISTENERS__OUT__KAFKA_ADVERTISE="kafka-out.test",
    )
    async with secure.connect(secure.admin_login) as client:
        warnings = (await client.admin.describe_brokers())[1].address_warnings
    assert [warning.partition(", a loopback address")[0] for warning in warnings] == [
        "kafka.advertise names kafka.test, but listen.host binds only 127.0.0.1",
        "listeners.out.advertise names out.test, but listeners.out.host binds only 127.0.0.1",
        "listeners.out.kafka_advertise names kafka-out.test, but listeners.out.host binds only 127.0.0.1",
    ]


async def test_a_reloaded_certificate_that_lacks_the_advertised_host_is_reported_once(
    secure: Any, caplog: pytest.LogCaptureFixture
) -> None:
    own = KeyPair(*((secure.directory / f"authority.{kind}").read_bytes() for kind in ("pem", "key")))
    pair = issue_node(own, Identity(secure.broker.core.cluster_id, 1), NOW, ["other.test"])
    (secure.directory / "1/node.key").write_bytes(pair.key)
    (secure.directory / "1/node.pem").write_bytes(pair.certificate)
    for _ in range(2):
        assert (await asyncio.to_thread(secure.broker._tls.describe)).names == ["other.test"]
    assert caplog.text.count("listen advertises 127.0.0.1, which") == 1
