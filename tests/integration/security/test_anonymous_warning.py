"""A broker that accepts anonymous clients from other machines says so at every start, and a new one needs consent."""

from __future__ import annotations

from typing import Any

import pytest

import flyq
from flyq.app import broker
from flyq.app.config import load_config
from flyq.model.errors import ConfigError
from flyq.model.security import ANONYMOUS, Acl, Operation, ResourceKind

pytestmark = pytest.mark.slow

TLS_FILES = {"certificate": "node.pem", "key": "node.key"}


async def test_the_warning(secure: Any, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    async def warnings_at_restart(*, is_loopback: bool = False) -> list[str]:
        monkeypatch.setattr(broker, "is_loopback", lambda host: is_loopback)  # tests listen only on loopback
        await secure.broker.stop()
        caplog.clear()
        await secure.start()
        return [message for message in caplog.messages if "accepts anonymous clients" in message]

    assert await warnings_at_restart() == []
    async with secure.connect() as client:
        await client.admin.alter_acls([Acl(ANONYMOUS, Operation.READ, ResourceKind.TOPIC, "news")])
    [warning] = await warnings_at_restart()
    assert "ACLs allow the principal anonymous" in warning
    async with secure.connect() as client:
        await client.admin.enforce_acls(False)
    [warning] = await warnings_at_restart()
    assert "full access" in warning
    assert await warnings_at_restart(is_loopback=True) == []


async def test_a_secured_broker_does_not_start_open_on_an_empty_volume(secure: Any, monkeypatch) -> None:
    monkeypatch.setattr(broker, "is_loopback", lambda host: False)  # tests listen only on loopback
    await secure.broker.stop()
    await secure.start(FLYQ_BROKER__FIRST_USER="")
    await secure.broker.stop()
    standalone = {"listen.port": 0, "broker.data_dir": str(secure.directory / "empty")}
    standalone |= {f"listen.{key}": str(secure.directory / "1" / file) for key, file in TLS_FILES.items()}
    for _ in range(2):
        with pytest.raises(ConfigError, match="would have full access"):
            await broker.Broker(load_config(None, {}, standalone)[0]).start()
    async with (
        broker.Broker(load_config(None, {}, standalone | {"listen.insecure": True})[0]) as started,
        flyq.connect(started.address, ssl=secure.client_settings.authority) as client,
    ):
        await client.admin.create_topics(["news"])
    # An existing broker without access control still starts.
    async with broker.Broker(load_config(None, {}, standalone)[0]):
        pass
