"""The dashboard's advice shows commands as code, and its links lead to the manual that the broker serves."""

import asyncio
import json

import pytest

from flyq.cli.root import run
from tests.support.clusters import dashboard
from tests.support.clusters.cluster import ProcessCluster
from tests.support.clusters.dashboard import HOSTILE, show
from tests.support.kafka.listener import kafka_broker
from tests.support.programs.browser import Browser

pytestmark = pytest.mark.privileged

BROKEN_LINKS = """(async () => {
    const { blocks, inline } = await import('./markdown.js');
    const { h } = await import('./dom.js');
    const runbook = Object.values(await (await fetch('runbook.json')).json()).flat(2);
    const advice = h('div', {}, runbook.map((text) => inline(text, 'runbook.md')));
    const targets = new Set([...advice.querySelectorAll('a[href^="#"]')].map((link) => link.hash));
    const broken = advice.textContent.match(/.*(`|\\]\\().*/g) ?? [];
    for (const target of targets) {
        const [name, section] = target.slice('#/manual/'.length).split('?section=');
        const response = await fetch(`manual/${name}`);
        const page = h('div', {}, blocks(await response.text(), name));
        if (!response.ok || (section && !page.querySelector(`[data-section="${section}"]`))) broken.push(target);
        for (const code of page.querySelectorAll('pre, code')) code.remove();
        broken.push(...page.textContent.match(/.{0,40}(`|\\]\\().{0,40}/g) ?? []);
    }
    return [targets.size, broken];
})()"""


async def test_links_of_the_runbook_lead_somewhere_and_user_text_stays_text(tmp_path):
    dashboard.need_browser()
    async with kafka_broker(tmp_path) as broker, Browser(tmp_path / "browser") as browser:
        await browser.open(f"http://{broker.address}/ui/#/manual")
        await browser.until("document.querySelector('.manual h1')")
        count, broken = await browser.evaluate(BROKEN_LINKS)
        assert count > 20 and broken == []

        async def rendered(text):
            script = f"""import('./status.js').then(({{ errorNotice }}) => {{
                const node = errorNotice({json.dumps(text)});
                return [node.textContent, [...node.children].map((child) => child.localName)];
            }})"""
            return await browser.evaluate(script)

        advice = "run `flyq top`; see docs/runbook.md#offline"
        assert await rendered(advice) == ["run flyq top; see the manual", ["code", "a"]]
        for text in (f"not {advice!r}", HOSTILE.partition("\0")[0], "[a](https://example.com) **b** `$(c)`"):
            assert await rendered(text) == [text, []]
        assert browser.page_errors == []


@pytest.mark.heavy
async def test_a_demoted_broker_that_falls_behind_is_reported(tmp_path, capfd):
    async def write():
        async with client.producer() as producer:
            while True:
                await producer.send_many("orders", [bytes(1_000)] * 20)
                await asyncio.sleep(0.1)

    dashboard.need_browser()
    async with ProcessCluster(tmp_path / "cluster") as cluster, Browser(tmp_path / "browser") as browser:
        client = await cluster.client()
        await client.admin.create_topics({"orders": {"num_partitions": 3, "replication_factor": 3}})
        await client.admin.demote_broker(3)
        await browser.set_viewport(1366, 768)
        await show(browser, cluster, "", "broker 3 is demoted")
        assert "If another broker fails" not in await browser.text()
        cluster.nodes[3].inject_disk_fault("rate 50000")
        writer = asyncio.create_task(write())
        await browser.until("document.body.innerText.includes('If another broker fails, 3 partitions can refuse')")
        await asyncio.to_thread(run, ["doctor", "--format=json", "-b", cluster.nodes[1].address])
        writer.cancel()
        [finding] = [it for it in json.loads(capfd.readouterr().out)["findings"] if it["code"] == "broker-demoted"]
        assert finding["severity"] == "info" and "records behind in 3 partitions" in finding["seen"]

        await browser.evaluate("document.querySelector('.information .how').click()")
        await browser.until("document.querySelector('.information .advice code')")
        (tmp_path / "overview.png").write_bytes(await browser.screenshot())
        assert "`" not in (text := await browser.text()) and "docs/" not in text
        await browser.evaluate("document.querySelector('.information .why a').click()")
        heading = "document.querySelector('[data-section=when-it-falls-behind]')"
        await browser.until(f"{heading}?.getBoundingClientRect().top < innerHeight / 2")
        (tmp_path / "manual.png").write_bytes(await browser.screenshot())
        assert browser.page_errors == []
        await asyncio.gather(writer, return_exceptions=True)
