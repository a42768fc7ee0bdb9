"""The dashboard, in a real browser, while one broker's clock is ahead."""

import asyncio

import pytest

from flyq import TopicPartition
from tests.support.clusters import dashboard
from tests.support.clusters.cluster import ProcessCluster
from tests.support.clusters.dashboard import show

pytestmark = [pytest.mark.privileged, pytest.mark.heavy]
browser = dashboard.browser

RATES = """import('./history.js').then(({ History }) => {
    const history = new History();
    const broker = (broker_id, aheadMs, received_bytes, count) => ({ broker_id, samples: Array.from(
        { length: count }, (_, n) => ({ at_ms: start + aheadMs + 2000 * n, took_ms: 2000, received_bytes }),
    ) });
    const start = Math.floor(Date.now() / 2000) * 2000 - 8000;
    history.add({ sample_ms: 2000, brokers: [broker(1, 0, 200, 4), broker(2, 0, 0, 5), broker(3, 600000, 20, 5)] });
    return history.points('received_bytes').at(-1).value;
})"""


@pytest.fixture
async def cluster(tmp_path):
    dashboard.need_browser()
    async with ProcessCluster(tmp_path / "cluster") as made:
        yield made


async def test_the_clock_is_named_and_the_rates_are_right(cluster, browser, tmp_path):
    async def write():
        while True:
            await producer.send("busy", bytes(10_000))
            await asyncio.sleep(0.05)

    client = await cluster.client()
    await client.admin.create_topics(["orders", "busy"])
    ahead = await cluster.leader("orders")
    assert await cluster.leader("busy") is not ahead
    ahead.jump_clock(600)
    await client.admin.reset_group_offsets("billing", {TopicPartition("orders", 0): 0})
    async with client.producer() as producer, asyncio.TaskGroup() as tasks:
        await producer.send("orders", b"unread")
        writing = tasks.create_task(write())
        for node in (ahead, cluster.others(ahead)[0]):
            await show(browser, cluster, "", "which can explain the lag of group billing", node.node_id)
            await browser.until("document.querySelector('.plot .value').innerText.includes('KiB/s')")
            assert "minutes behind" not in await browser.text()
        (tmp_path / "overview.png").write_bytes(await browser.screenshot())
        writing.cancel()
    assert await browser.evaluate(RATES) == 110
    await show(browser, cluster, "groups", f"The lag in seconds may be wrong because of broker {ahead.node_id}")
    assert browser.page_errors == []
