"""Every page fits laptops and phones, and shows long names whole. Screenshots stay in `tmp_path`."""

from __future__ import annotations

import asyncio
import contextlib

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
JOBS, QUEUE = "media.thumbnail-requests.high-priority", "thumbnail-rendering-workers"
LETTERS, COMPACTED = f"{JOBS}.dlq", "customers.notification-preferences.changelog"
EXPORTER = "payments-settlement-exporter-eu-central-1a-0"
PAGES = {
    "": "sends invalid records",
    "clients": "failing",
    "brokers": "Memory",
    "topics": "KiB",
    f"topics/{TOPIC}": GROUP,
    "partitions": "healthy",
    "messages": COMPACTED,
    f"messages/{JOBS}": "customer-",
    f"messages/{JOBS}?record=0:0": "Size",
    "schemas": f"{TOPIC}-value",
    f"schemas/{TOPIC}-value?against=1": "Compared with version 1",
    "groups": "12,34",
    f"groups/{GROUP}": "max_poll_interval",
    f"groups/{QUEUE}": "Last worker",
    "dead-letters": LETTERS,
    f"dead-letters/{LETTERS}": "no such image",
    "transactions": EXPORTER,
    "compaction": COMPACTED,
    "activity": "create topics",
    "manual/operations/slow-broker.md": "Suspensions",
}
"""The text that shows that each page has loaded."""
FAULTS = """(() => {
    const all = (selector) => [...document.querySelectorAll(selector)].filter((node) => node.checkVisibility());
    const isWider = (node) => node.scrollWidth > node.clientWidth + 1;
    const isCut = (node) => getComputedStyle(node).overflowX === 'hidden'
        && (isWider(node) || node.scrollHeight > node.clientHeight + 1);
    const isExcerpt = (node) => node.matches('.records .value, .open .record-key')
        || (node.innerText.length > 64 && node.clientHeight > 90);
    const mayScroll = (node) => innerWidth < 600 && /^#.(topics.|compaction|manual)/.test(location.hash)
        && node.matches('.table');
    const edges = new Set(all('.reasons .why').map((node) => Math.round(node.getBoundingClientRect().left)));
    return [
        ...all('main *:not(.unseen)').filter((node) => isCut(node) && !isExcerpt(node))
            .map((node) => `cut: ${node.innerText}`),
        ...all('html, .table').filter((node) => isWider(node) && !mayScroll(node))
            .map((node) => `too wide: ${node.innerText.slice(0, 60)}`),
        ...all('main img, main script').map((node) => `markup: ${node.outerHTML}`),
        ...(edges.size > 1 ? ['findings are not aligned'] : []),
    ];
})()"""
"""Only a very long text may be cut, after several lines. On a phone, only tables with many figures may scroll."""


async def fail_and_leave(address, name):
    async with flyq.connect(address, client_id=name) as client:
        with pytest.raises(FlyqError):
            async with client.producer() as producer:
                await producer.send_and_wait(COMPACTED, b"no key")
        async with client.consumer(
            TOPIC, group_id=GROUP, auto_offset_reset="earliest", max_poll_interval_ms=1000
        ) as it:
            await it.getone()

            async def has_left():
                return not (await client.admin.describe_groups([GROUP]))[GROUP.encode()].members

            await until(has_left)


async def render(record):
    if record.value == b"hang":
        await asyncio.Event().wait()
    raise flyq.Fail("no such image in the bucket") if record.value == b"fail" else ConnectionError


@contextlib.asynccontextmanager
async def applications(address):
    """Give every page long names, and the overview both problems and notices."""
    async with flyq.connect(address, client_id="media-thumbnail-renderer-7d9f8b6c5d-x2x4z") as client:
        compacted = {"configs": {"cleanup.policy": "compact"}}
        await client.admin.create_topics({TOPIC: None, JOBS: None, LETTERS: None, COMPACTED: compacted})
        for name in ("settlement_reference", "counterparty_account_number"):
            await dashboard.register(address, f"{TOPIC}-value", [{"name": name, "type": "string", "default": ""}])
        async with client.producer() as producer:
            await producer.send_many(TOPIC, [b"x"] * 12_345)
            named = {"flyq-name": "shop.media.tasks.render_product_thumbnails"}
            for value, later in ((b"hang", {}), (b"retry", {}), (b"fail", {}), (b"later", flyq.not_before(86_400))):
                await producer.send(JOBS, value, key=b"customer-5f0c1e7a-93b2", headers=named | later)
        await asyncio.gather(*(fail_and_leave(address, name) for name in (f"consumer-{GROUP}", dashboard.HOSTILE)))
        async with (
            client.worker(JOBS, group_id=QUEUE) as worker,
            client.producer(transactional_id=EXPORTER, transaction_timeout_ms=600_000) as exporter,
            exporter.transaction(),
        ):
            await exporter.send_and_wait(COMPACTED, b"v", key=b"k")
            await exporter.send_and_wait(TOPIC, b"v")
            options = {"retry": flyq.Retry(backoff="1h"), "dead_letter_topic": LETTERS, "shutdown_timeout_ms": 0}
            run = asyncio.create_task(worker.run(render, concurrency=4, **options))
            yield
        await run


@pytest.mark.extended
async def test_no_page_overflows_or_cuts_a_name(tmp_path, monkeypatch):
    dashboard.need_browser()
    monkeypatch.setattr(client_failures.FailureSeries, "persists", lambda *_: True)
    async with kafka_broker(tmp_path) as broker, Browser(tmp_path / "browser") as browser, applications(broker.address):
        faults = {}
        for number, (path, text) in enumerate(PAGES.items()):
            await browser.open("about:blank")
            await browser.open(f"http://{broker.address}/ui/#/{path}")
            await browser.until(f"document.querySelector('main')?.innerText.includes({text!r})")
            for width in (360, 1280, 1366):
                await browser.set_viewport(width, 1100 if width < 600 else 768, dark=width == 1280)
                (tmp_path / f"{number}-{width}.png").write_bytes(await browser.screenshot())
                if found := await browser.evaluate(FAULTS):
                    faults[path, width] = found
        linked = await browser.evaluate("[...document.querySelectorAll('#nav a')].map((link) => link.dataset.page)")
        assert set(linked) == {path.partition("/")[0] for path in PAGES}
        assert not faults, str(faults)
        assert browser.page_errors == []
