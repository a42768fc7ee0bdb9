"""A relay's errors say whether the database or the brokers failed."""

import asyncio
import threading
from unittest.mock import Mock
from uuid import uuid4

import pytest

from flyq.model.errors import AuthenticationFailed, BrokerUnreachable
from flyq.outbox.relay import Relay


def relay_with(broker_error, identity=uuid4):
    async def connect():
        raise broker_error

    return Relay(connect, Mock(errors=(OSError,), is_async=False, identity=identity), 20)


async def first_warning(relay, caplog):
    async def once():
        try:
            await relay._take_part()
        finally:
            asyncio.current_task().cancel()

    await asyncio.wait([asyncio.create_task(relay._repeat(once, 0))])
    await relay.database.aclose()
    return caplog.messages[0]


async def test_unreachable_brokers(caplog):
    message = await first_warning(relay_with(BrokerUnreachable("connection refused")), caplog)
    assert message.endswith("BrokerUnreachable from the FlyQ brokers: connection refused")


async def test_an_unreachable_database(caplog):
    message = await first_warning(relay_with(None, Mock(side_effect=OSError("connection refused"))), caplog)
    assert message.endswith("OSError from the database: connection refused")


async def test_a_silent_database(caplog, monkeypatch):
    monkeypatch.setattr("flyq.outbox.database.TIMEOUT_SECONDS", 0.01)
    released = threading.Event()
    try:
        assert "from the database: " in await first_warning(relay_with(None, released.wait), caplog)
    finally:
        released.set()


async def test_a_rejected_login():
    relay = relay_with(AuthenticationFailed("wrong password"))
    with pytest.raises(AuthenticationFailed, match="the FlyQ brokers refused the relay: wrong password"):
        await relay._repeat(relay._take_part, 0)
    await relay.database.aclose()
