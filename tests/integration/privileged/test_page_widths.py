"""Clients, groups and notices with long, hostile names fit laptops and phones. Screenshots stay in `tmp_path`."""

from __future__ import annotations

import pytest

import flyq
from flyq.model.errors import FlyqError
from flyq.net import client_failures
from tests.support.clusters import dashboard
from tests.support.kafka.listener import kafka_broker
from tests.support.programs.browser import Browser
from tests.support.waiting import until

pytestmark = pytest.mark.privileged

TOPIC, GROUP = "payments.settlement-events.v2", "payments-settlement-reconciliation-service"
OVERFLOWING = """[document.documentElement, ...document.querySelectorAll('.table, td.num')]
    .filter((node) => node.scrollWidth > node.clientWidth).map((node) => node.innerText)"""
PAGES = {"": "sends invalid records", "clients": "failing", "groups": "12,34", f"groups/{GROUP}": "max_poll_interval"}


async def use(address, name):
    async with flyq.connect(address, client_id=name) as client:
        with pytest.raises(FlyqError):
            async with client.producer() as producer:
                await producer.send_and_wait("keyed", b"no key")
        async with client.consumer(
            TOPIC, group_id=GROUP, auto_offset_reset="earliest", max_poll_interval_ms=1000
        ) as it:
            await it.getone()

            async def has_left():
                return not (await client.admin.describe_groups([GROUP]))[GROUP.encode()].members

            await until(has_left)


async def test_no_page_overflows(tmp_path, monkeypatch):
    dashboard.need_browser()
    monkeypatch.setattr(client_failures.FailureSeries, "persists", lambda *_: True)
    async with kafka_broker(tmp_path) as broker, Browser(tmp_path / "browser") as browser:
        address = f"127.0.0.1:{broker.port}"
        async with flyq.connect(address, client_id="checkout-7d9f8b6c5d-x2x4z") as client:
            await client.admin.create_topics({TOPIC: None, "keyed": {"configs": {"cleanup.policy": "compact"}}})
            async with client.producer() as producer:
                await producer.send_many(TOPIC, [b"x"] * 12_345)
            async with client.worker(TOPIC, group_id="thumbnail-rendering-workers") as worker:
                await anext(aiter(worker))
        for name in ("consumer-" + GROUP, dashboard.HOSTILE):
            await use(address, name)
        overflowing = {}
        for number, (path, text) in enumerate(PAGES.items()):
            await browser.open(f"http://{address}/ui/#/{path}")
            await browser.until(f"document.querySelector('main')?.innerText.includes({text!r})")
            for width in (360, 1200, 1366):
                await browser.set_viewport(width, 1100 if width < 600 else 768)
                (tmp_path / f"{number}-{width}.png").write_bytes(await browser.screenshot())
                if found := await browser.evaluate(OVERFLOWING):
                    overflowing[path, width] = found
            assert await browser.evaluate("document.querySelectorAll('main img, main script').length") == 0
        assert not overflowing and not browser.page_errors
