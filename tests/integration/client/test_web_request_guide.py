"""Runs the FastAPI service of docs/guides/services.md."""

import asyncio
import re

import httpx
import pytest

import flyq
from flyq.host.ports import free_ports
from flyq.testing import FlyqBroker
from tests.support.commands import ROOT
from tests.support.timeouts import HANG_SECONDS

SECTION = (ROOT / "docs/guides/services.md").read_text().split("## Publish without a database\n")[1]
RECIPE = re.findall(r"```python\n(.*?)```", SECTION, re.DOTALL)[0]


@pytest.mark.slow
async def test_the_service_outlives_its_broker_and_each_request_gets_its_own_result(monkeypatch):
    (port,) = free_ports(1)
    monkeypatch.setattr(flyq, "connection_settings", lambda: {"bootstrap": f"127.0.0.1:{port}"})
    service = {}
    exec(RECIPE, service)
    app = service["app"]
    http = httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://service")

    async def place(order):
        return (await http.post("/orders/ann", content=order)).status_code

    async def is_ready():
        return (await http.get("/ready")).status_code == 200

    async with asyncio.timeout(HANG_SECONDS), app.router.lifespan_context(app), http:
        assert await place(b"early") == 503 and not await is_ready()
        async with FlyqBroker({"listen.port": port}) as broker, flyq.connect(broker.bootstrap_servers) as client:
            await client.admin.create_topics({"orders": {"configs": {"validators": "record-size:50"}}})
            while not await is_ready():  # noqa: ASYNC110
                await asyncio.sleep(0.05)
            orders = [b"x" * 60 if number % 10 == 3 else b"%d" % number for number in range(40)]
            assert await asyncio.gather(*map(place, orders)) == [422 if len(each) > 50 else 200 for each in orders]
            stored = [record.value async for batch in client.read("orders") for record in batch.records]
            assert sorted(stored) == sorted(order for order in orders if len(order) < 50)
        service["SECONDS"] = 0.1
        assert await place(b"late") == 504 and not await is_ready()
        await app.state.producer.aclose(0)
