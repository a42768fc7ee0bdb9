"""Tests the API, the outbox and the worker together. Only the payment provider is a mock."""

import asyncio
import contextlib
import os
from unittest.mock import AsyncMock

import httpx
import pytest
import worker
from api import Base, app, lifespan
from orders import DEAD_LETTERS, KEY, TOPIC, VALUE, Order, connect, create_topics

from flyq.outbox import apublish_pending
from flyq.outbox.sqlalchemy import SqlAlchemyStore

ORDER = Order(id=1, customer="alice", cents=1250)


@pytest.fixture
async def place(flyq_broker, monkeypatch, tmp_path):
    """Return a function that posts an order, empties the outbox as a relay would, and returns the HTTP status."""
    monkeypatch.setenv("FLYQ_BOOTSTRAP_SERVERS", flyq_broker.bootstrap_servers)
    monkeypatch.setenv("DATABASE_URL", os.environ.get("TEST_DATABASE_URL", f"sqlite+aiosqlite:///{tmp_path}/db"))
    http = httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://test")

    async def place(body):
        response = await http.post("/orders", json=body)
        await apublish_pending(client, SqlAlchemyStore(app.state.engine))
        return response.status_code

    async with lifespan(app), http, connect() as client:
        await create_topics(client)
        yield place
        async with app.state.engine.begin() as connection:
            await connection.run_sync(Base.metadata.drop_all)


@pytest.fixture
async def charge(place):
    """Run the worker, and return its payment function."""
    charge = AsyncMock()
    task = asyncio.create_task(worker.run(charge))
    yield charge
    task.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await task


async def test_only_saved_orders_are_published(flyq_broker, place):
    assert [await place(body) for body in ({"id": 2}, ORDER.model_dump(), ORDER.model_dump())] == [422, 202, 409]
    [record] = await flyq_broker.aio.read_records(TOPIC, key_deserializer=KEY, value_deserializer=VALUE)
    assert (record.key, record.value) == ("alice", ORDER)


async def test_a_temporary_failure_is_retried(flyq_broker, place, charge):
    charge.side_effect = [ConnectionError(), None]
    await place(ORDER.model_dump())
    await flyq_broker.aio.wait_for_group(worker.GROUP)
    assert [call.args for call in charge.await_args_list] == [(ORDER,), (ORDER,)]
    assert await flyq_broker.aio.read_records(DEAD_LETTERS) == []


async def test_a_declined_order_becomes_a_dead_letter(flyq_broker, place, charge):
    charge.side_effect = ValueError("card declined")
    await place(ORDER.model_dump())
    [letter] = await flyq_broker.aio.read_records(DEAD_LETTERS, 1)
    assert letter.value == VALUE.encode(ORDER)
    assert dict(letter.headers)["flyq-error"] == b"ValueError: card declined"


async def test_an_undecodable_record_keeps_its_bytes(flyq_broker, charge):
    await flyq_broker.aio.send(TOPIC, b"not JSON")
    [letter] = await flyq_broker.aio.read_records(DEAD_LETTERS, 1)
    assert letter.value == b"not JSON"
    charge.assert_not_awaited()
