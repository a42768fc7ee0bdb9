"""The dashboard's page of clients in a real browser."""

from __future__ import annotations

import pytest

import flyq
from tests.support.clusters import dashboard
from tests.support.clusters.cluster import ProcessCluster
from tests.support.clusters.dashboard import HOSTILE, show
from tests.support.programs.browser import Browser

cluster, browser = dashboard.cluster, dashboard.browser

pytestmark = pytest.mark.privileged

ROWS = "document.querySelectorAll('tbody tr')"


async def test_from_a_topic_to_its_writers(cluster: ProcessCluster, browser: Browser) -> None:
    await (await cluster.client()).admin.create_topics({"orders": {"num_partitions": 3, "replication_factor": 3}})
    for name, size in (((HOSTILE + "x" * 255)[:255], 1), ("nightly-import", 50_000)):
        async with flyq.connect(cluster.bootstrap, client_id=name) as client, client.producer() as producer:
            for partition in range(3):
                await producer.send("orders", bytes(size), partition=partition)

    await show(browser, cluster, "topics/orders", "High watermark")
    await browser.evaluate("document.querySelector('main a[href^=\"#/clients\"]').click()")
    await browser.until(f"{ROWS}.length === 2 && {ROWS}[0].innerText.includes('nightly-import')")
    await browser.evaluate(f"{ROWS}[1].querySelector('button').click()")
    await browser.until("/1, 2, 3[^]*orders: .*3 records/.test(document.querySelector('.client').innerText)")
    assert await browser.evaluate("document.querySelectorAll('main img, main script, .client h2 *').length") == 0
    assert await browser.evaluate("document.documentElement.scrollWidth <= innerWidth")

    await browser.evaluate("document.querySelector('.crumb').click()")
    await browser.until(f"{ROWS}.length > 2")
    await browser.press("/")
    await browser.type("NIGHTLY")
    await browser.until(f"{ROWS}.length === 1")
    await cluster.nodes[3].kill()
    await browser.until(f"document.body.innerText.includes('did not report. Broker 3') && {ROWS}.length === 1")
    await browser.evaluate("document.querySelector('input[type=text]').focus()")
    await browser.type("typo")
    await browser.press("Enter")
    await browser.until("document.querySelector('[role=alert]')?.innerText.includes('does not exist')")
    assert browser.page_errors == []
