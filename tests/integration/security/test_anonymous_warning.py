"""A broker that accepts anonymous clients from other machines says so at every start."""

from __future__ import annotations

from typing import Any

import pytest

from flyq.app import broker
from flyq.model.security import ANONYMOUS, Acl, Operation, ResourceKind

pytestmark = pytest.mark.slow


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
