"""Reauthentication when the broker responds late or not at all."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

import flyq
from flyq.app.broker import Broker
from flyq.app.config import BrokerConfig, BrokerSection, ListenSection
from flyq.client.cluster.bootstrap import Address
from flyq.client.cluster.login import Login, _reauthenticate, open_connection
from flyq.model.errors import RequestTimedOut
from flyq.net.client import ClientConnection
from flyq.protocol.apis import AUTHENTICATE
from tests.support.timeouts import HANG_SECONDS

pytestmark = pytest.mark.slow

LOGIN = Login("ann", "a long password")


@pytest.fixture
async def connection(tmp_path: Path) -> Any:
    config = BrokerConfig(broker=BrokerSection(data_dir=str(tmp_path)), listen=ListenSection(port=0))
    async with Broker(config) as broker, flyq.connect(broker.address) as client:
        await client.admin.create_user(LOGIN.user, LOGIN.password)
        address = Address("127.0.0.1", broker.port)
        opened = await open_connection(address, LOGIN, client_id="", ssl=None, timeout=HANG_SECONDS)
        yield opened
        opened.abort()


async def test_a_late_response_does_not_end_reauthentication(
    connection: ClientConnection, monkeypatch: pytest.MonkeyPatch
) -> None:
    start_call, renewed = ClientConnection.start_call, asyncio.Event()

    async def late(self: ClientConnection, api: Any, message: Any) -> Any:
        response, payload = await start_call(self, api, message)
        await asyncio.sleep(0.05)
        if api is AUTHENTICATE and response.session_ms:
            renewed.set()
        return response, payload

    monkeypatch.setattr(ClientConnection, "start_call", late)
    task = asyncio.create_task(_reauthenticate(connection, LOGIN, seconds=2, timeout=0.01))
    waiting = asyncio.create_task(renewed.wait())
    await asyncio.wait([task, waiting], timeout=HANG_SECONDS, return_when=asyncio.FIRST_COMPLETED)
    task.cancel()
    waiting.cancel()
    assert renewed.is_set() and not connection.is_closed


async def test_a_timeout_aborts_the_connection(connection: ClientConnection, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the broker would later fail its requests with `AuthenticationFailed`, which is not retried."""

    async def time_out(*_: object, **__: object) -> None:
        raise RequestTimedOut("no response")

    monkeypatch.setattr(ClientConnection, "call", time_out)
    await _reauthenticate(connection, LOGIN, seconds=0, timeout=0.01)
    assert connection.is_closing
