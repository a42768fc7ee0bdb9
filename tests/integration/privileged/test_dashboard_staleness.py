"""The dashboard of a broker that freezes, stops and returns. Screenshots are left in `tmp_path`."""

from __future__ import annotations

import asyncio

import pytest

from flyq.model.security import Acl, Operation, ResourceKind
from tests.support.clusters import dashboard
from tests.support.clusters.cluster import ProcessCluster
from tests.support.clusters.dashboard import log_in, need_browser, show, shows, visit

pytestmark = [pytest.mark.privileged, pytest.mark.heavy]
browser = dashboard.browser

RATE = "document.querySelector('tbody tr')?.lastChild.innerText"


@pytest.fixture
async def cluster(tmp_path):
    need_browser()
    async with ProcessCluster(tmp_path / "cluster", 1, shim=False) as made:
        await (await made.client()).admin.create_topics(["orders"])
        yield made


async def check_unknown(browser):
    await shows(browser, "is not responding. The current state is unknown; the last update was at ")
    await shows(browser, "Health unknown", "h1")
    assert await browser.evaluate("document.querySelector('.plot .value').innerText") == "unknown"
    assert "Live" not in await browser.text()


async def check_recovered(browser, text):
    await shows(browser, text)
    await browser.until("!document.querySelector('[role=alert], .stale')")


async def test_old_data_looks_old_until_the_broker_returns(cluster, browser, tmp_path):
    node = cluster.nodes[1]
    await show(browser, cluster, "", "Everything is healthy")
    node.pause()
    try:
        await check_unknown(browser)
        (tmp_path / "frozen.png").write_bytes(await browser.screenshot())
    finally:
        node.resume()
    await check_recovered(browser, "Everything is healthy")

    await node.kill()
    await check_unknown(browser)
    # These pages have never been opened, and their first request fails.
    for path, text in (("topics/orders", "All settings"), ("messages/orders", "No matching records")):
        await browser.evaluate(f"location.hash = '#/{path}'")
        await shows(browser, "The broker did not respond.")
        await node.start()
        await check_recovered(browser, text)
        await node.kill()
    await browser.evaluate("document.querySelector('.form .main').click()")
    await shows(browser, "The broker did not respond.")
    await node.start()
    await check_recovered(browser, "No matching records")
    await show(browser, cluster, "", "the charts lack any traffic of broker 1 before ")


async def test_a_rate_falls_to_zero(cluster, browser):
    async def write():
        async with (await cluster.client()).producer() as producer:
            while True:
                await producer.send_and_wait("orders", bytes(10_000))
                await asyncio.sleep(0.2)

    await show(browser, cluster, "topics", "orders")
    writer = asyncio.create_task(write())
    await browser.until(f"{RATE}?.includes('KiB/s')")
    writer.cancel()
    await asyncio.gather(writer, return_exceptions=True)
    await browser.until(f"{RATE} === '0 B/s'")
    await cluster.nodes[1].kill()
    await browser.until(f"{RATE} === 'unknown'")
    assert "in sync" not in await browser.text()


async def test_no_partition_is_called_healthy_without_a_controller(browser, tmp_path):
    """Without a quorum, the metadata keeps listing dead brokers as leaders and in-sync replicas."""
    need_browser()
    async with ProcessCluster(tmp_path / "cluster", shim=False, security=True) as cluster:
        admin = (await cluster.client()).admin
        await admin.create_topics({"orders": {"num_partitions": 3}})
        await admin.create_user("support", "password of support")
        await admin.alter_acls([Acl("User:support", Operation.READ, ResourceKind.TOPIC, "orders")])
        home = f"https://{cluster.nodes[1].address}/ui/#/"
        await browser.call("Security.setIgnoreCertificateErrors", ignore=True)  # the test's own CA
        await browser.open(home)
        await log_in(browser, "support", "password of support")
        await shows(browser, "No problems in what you may see")

        for number in (2, 3):
            await cluster.nodes[number].kill()
        await shows(browser, "no controller is elected")
        for path in ("topics", "topics/orders", "partitions"):
            await visit(browser, home + path, "The cluster has no controller")
            await shows(browser, "unknown", "tbody")
            assert not await browser.evaluate("document.querySelector('tbody .state.ok')?.innerText"), path
        await cluster.start([cluster.nodes[2], cluster.nodes[3]])
        await check_recovered(browser, "healthy")
