"""Tests the API and the worker together. Only the payment provider is a mock."""

import asyncio
import contextlib
from unittest.mock import AsyncMock

import httpx
import pytest
import worker
from api import app, lifespan
from orders import DEAD_LETTERS, TOPIC, VALUE, Order

ORDER = Order(id=1, customer="alice", cents=1250)


@pytest.fixture
async def http(flyq_broker, monkeypatch):
    monkeypatch.setenv("FLYQ_BOOTSTRAP_SERVERS", flyq_broker.bootstrap_servers)
    async with lifespan(app), httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://test") as client:
        yield client


@pytest.fixture
async def charge(http):
    """Run the worker, and return its payment function."""
    charge = AsyncMock()
    task = asyncio.create_task(worker.run(charge))
    yield charge
    task.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await task


async def test_only_valid_orders_are_published(flyq_broker, http):
    assert (await http.post("/orders", json={"id": 2})).status_code == 422
    assert (await http.post("/orders", json=ORDER.model_dump())).status_code == 202
    [record] = await flyq_broker.aio.read_records(TOPIC)
    assert record.value is not None
    assert (record.key, VALUE.decode(record.value)) == (b"alice", ORDER)


async def test_a_temporary_failure_is_retried(flyq_broker, http, charge):
    charge.side_effect = [ConnectionError(), None]
    await http.post("/orders", json=ORDER.model_dump())
    await flyq_broker.aio.wait_for_group(worker.GROUP)
    assert [call.args for call in charge.await_args_list] == [(ORDER,), (ORDER,)]
    assert await flyq_broker.aio.read_records(DEAD_LETTERS) == []


async def test_a_declined_order_becomes_a_dead_letter(flyq_broker, http, charge):
    charge.side_effect = ValueError("card declined")
    await http.post("/orders", json=ORDER.model_dump())
    [letter] = await flyq_broker.aio.read_records(DEAD_LETTERS, 1)
    assert letter.value == VALUE.encode(ORDER)
    assert dict(letter.headers)["flyq-error"] == b"ValueError: card declined"


async def test_an_undecodable_record_keeps_its_bytes(flyq_broker, charge):
    await flyq_broker.aio.send(TOPIC, b"not JSON")
    [letter] = await flyq_broker.aio.read_records(DEAD_LETTERS, 1)
    assert letter.value == b"not JSON"
    charge.assert_not_awaited()
