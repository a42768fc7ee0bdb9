"""A link to the dashboard reopens its view, a search says what it has covered, and the keyboard reaches everything."""

from __future__ import annotations

import datetime
import json
import uuid

import pytest

import flyq
from flyq import TopicPartition
from tests.support.clusters.dashboard import need_browser, shows, visit
from tests.support.kafka.listener import kafka_broker
from tests.support.programs.browser import Browser

pytestmark = pytest.mark.privileged

# Berlin's clocks went back at 01:00 UTC, so 02:30 occurred both before and after these records.
NIGHT_MS = int(datetime.datetime(2025, 10, 26, 1, 29, tzinfo=datetime.UTC).timestamp() * 1000)
BINARY_KEYS = (b"\xbe\xef\x00\x01", b"customer\x00with\ta-null", b"\xa1\x61a\x01", b"12 34", b"\xff" * 500)
GROUPS = ("billing", b"late\\/ \xff?")
OFFSETS = "[...document.querySelectorAll('.records tbody tr')].map((row) => row.dataset.at).join()"


async def fill(client):
    settings = {"num_partitions": 1, "configs": {"index.secondary": "key", "retention.ms": -1}}
    await client.admin.create_topics(dict.fromkeys(("orders", "binary", "held", "dead"), settings))
    async with client.producer() as producer:
        for minute in range(3):
            key, at = str(uuid.UUID(int=minute)).encode(), NIGHT_MS + 60_000 * minute
            await producer.send("orders", b'{"minute": %d}' % minute, key=key, timestamp=at)
            await producer.send("dead", b"v", headers={"flyq-topic": "orders", "flyq-error": "KeyError: 1"})
        for key in BINARY_KEYS:
            await producer.send("binary", key, key=key, headers={"id": key, "long": b"\xff" * 5000})
    for group in GROUPS:
        await client.admin.reset_group_offsets(group, {TopicPartition("orders", 0): 0})


@pytest.mark.extended
async def test_links_searches_and_the_keyboard(tmp_path):
    need_browser()
    async with (
        kafka_broker(tmp_path) as broker,
        Browser(tmp_path / "browser") as browser,
        flyq.connect(broker.address) as client,
    ):
        await fill(client)
        await browser.set_viewport(1280, 900)
        home = f"http://{broker.address}/ui/#/"
        for check in (check_time_zones, check_filters, check_record_panel, check_binary_keys, check_problems):
            await check(browser, home)
        await check_edited_links(browser, home)
        await check_open_transaction(browser, home, client)
        assert browser.page_errors == []


async def reopen(browser, text):
    await visit(browser, await browser.evaluate("location.href"), text)


async def submit(browser, label, text):
    """Replace the text of a field, and press Enter."""
    field = f"[...document.querySelectorAll('.form label')].find((it) => it.innerText === {label!r}).control"
    await browser.evaluate(f"{field}.focus(); {field}.value = {json.dumps(text)}")
    await browser.press("Enter")


async def has_focus(browser, selector):
    await browser.until(f"document.activeElement.matches({selector!r})")


async def check_time_zones(browser, home):
    await browser.call("Emulation.setTimezoneOverride", timezoneId="America/New_York")
    await visit(browser, f"{home}messages/orders?show=time", "Times are in America/New_York")
    await shows(browser, "No matching records")
    await submit(browser, "Time in America/New_York", "")
    await shows(browser, "Enter a complete date and time")
    await submit(browser, "Time in America/New_York", "2025-10-25T21:30")
    await browser.until(f"{OFFSETS} === '0:1,0:2'")

    await browser.call("Emulation.setTimezoneOverride", timezoneId="Europe/Berlin")
    await reopen(browser, "2025-10-26 02:30:00.000")
    assert "Time in Europe/Berlin" in await browser.text()
    assert await browser.evaluate(OFFSETS) == "0:1,0:2"
    await visit(browser, f"{home}messages/orders?show=time&time=2025-10-26T02:30", "Enter a complete date and time")


async def check_edited_links(browser, home):
    """A link never shows the result of another search than the one that it names."""
    for query, text in (
        ("value=minute?", "No matching records"),
        ("time=2025-10-26T01:31:00Z", "1 record (end of results)"),
        ("value=minute%0A", "No matching records"),
        ("from=abc", "Enter an offset"),
        ("partition=9", "This topic has no partition 9."),
        ("show=index&field=json:gone&is=1", "This topic has no index json:gone."),
    ):
        await visit(browser, f"{home}messages/orders?{query}", text)


async def check_filters(browser, home):
    fields = "[...document.querySelectorAll('.tools > *, .tools label input')]"
    state = f"{fields}.map((it) => [it.value, it.checked, it.ariaPressed])"
    for path in ("topics", "partitions", "messages", "groups", "clients", "transactions", "compaction", "activity"):
        await visit(browser, home + path, "Times are in")
        await browser.press("/")
        await browser.type("a &b?")
        await browser.evaluate("document.querySelectorAll('.tools :is(button, label)').forEach((it) => it.click())")
        filters = await browser.evaluate(state)
        await browser.evaluate("location.hash = '#/brokers'")
        await shows(browser, "Raft")
        await browser.evaluate("history.back()")
        await browser.until("document.querySelector('.tools')")
        assert await browser.evaluate(state) == filters and filters[0][0] == "a &b?", path

    await visit(browser, f"{home}messages/orders", "3 records")
    for minute in (1, 2):
        await submit(browser, "Value contains", f": {minute}")
        await browser.until(f"{OFFSETS} === '0:{minute}'")
    await browser.evaluate("history.back()")
    await browser.until(f"{OFFSETS} === '0:1'")
    await browser.evaluate("document.querySelector('[aria-pressed]').click()")
    await reopen(browser, "1 record, updated live")


async def check_record_panel(browser, home):
    for path, row, panel, text in (
        ("messages/orders", ".records tr:nth-child(2) button", ".record", "orders-0 at 1"),
        ("dead-letters/dead", ".letters tr:nth-child(2) .spare button", ".record", "dead-0 at 1"),
        ("clients", "tbody button", ".selected", "Last error"),
    ):
        await visit(browser, home + path, "Times are in")
        await browser.until(f"document.querySelector({row!r})")
        await browser.evaluate(f"document.querySelector({row!r}).focus()")
        await browser.press("Enter")
        await has_focus(browser, panel)
        link = await browser.evaluate("location.href")
        await browser.press("Escape")
        await has_focus(browser, row)
        assert text not in await browser.text() and await browser.evaluate("location.href") == home + path
        await visit(browser, link, text)

    await visit(browser, f"{home}messages/orders?record=0:1", "Size")
    edge = "document.querySelector('{}').getBoundingClientRect()"
    for width in (1280, 1366, 1440):
        await browser.set_viewport(width, 900)
        assert await browser.evaluate(f"{edge.format('.records')}.right < {edge.format('.record')}.left"), width


async def check_binary_keys(browser, home):
    await visit(browser, f"{home}messages/binary?show=start&record=0:0", "(cut; 4.9 KiB in all)")
    await shows(browser, "5 records")
    *shown, cut = await browser.evaluate("[...document.querySelectorAll('td.record-key')].map((it) => it.textContent)")
    for offset, text in enumerate(shown):
        for query in ({"key": text}, {"header": f"id={text}"}, {"show": "index", "is": text}, {"value": text}):
            await browser.evaluate("document.querySelector('main').replaceChildren()")
            await browser.evaluate(f"location.hash = '#/messages/binary?' + new URLSearchParams({json.dumps(query)})")
            await shows(browser, "1 record (end of results)")
            assert await browser.evaluate(OFFSETS) == f"0:{offset}", query
    await submit(browser, "Value contains", "31")  # not the character "1"
    await shows(browser, "No matching records")
    assert cut.endswith("ff… (cut; 500 B in all)")
    await submit(browser, "Key is", cut)
    await shows(browser, "This text was cut for display")


async def check_problems(browser, home):
    await visit(browser, home, "3 problems need attention")
    await browser.evaluate("""
        document.querySelector('.reasons a').focus();
        const text = [...document.querySelectorAll('.reasons .why')].find((it) => /oldest/.test(it.innerText));
        getSelection().setBaseAndExtent(text.firstChild, 2, text.firstChild, 14);
        window.changes = 0;
        new MutationObserver(() => window.changes++).observe(text, { subtree: true, characterData: true });
    """)
    await browser.until("window.changes > 0")  # the age of the oldest letter
    assert await browser.evaluate("String(getSelection())") == "dead letters"
    await browser.evaluate("document.querySelector('.reasons a').focus()")
    for _ in range(5):
        await browser.press("Tab")
    changes = await browser.evaluate("window.changes")
    await browser.until(f"window.changes > {changes}")
    await has_focus(browser, ".reasons > li:nth-child(3) button")

    await browser.evaluate("document.querySelector('.reasons a[href*=late]').focus()")
    await browser.press("Enter")
    await shows(browser, "late\\x5c/ \\xff?", "h1")
    await shows(browser, "more than 5 minutes behind", ".reasons")
    await shows(browser, "flyq", ".advice")
    assert "billing" not in await browser.evaluate("document.querySelector('.reasons .what').innerText")


async def check_open_transaction(browser, home, client):
    async with client.producer(transactional_id="slow") as slow, client.producer() as producer, slow.transaction():
        await slow.send_and_wait("held", b"open")
        await producer.send_and_wait("held", b"v", key=b"k")
        for query in ("key=k", "show=start&key=k", "show=index&is=k"):
            await visit(browser, f"{home}messages/held?{query}", "Reading stopped at offset 0 of partition 0")
            assert "No matching records" not in await browser.text()
        await browser.evaluate("document.querySelector('.check').click(); document.querySelector('.main').click()")
        await shows(browser, "1 record (end of results)")
        await browser.evaluate("document.querySelector('.records button').click()")
        await reopen(browser, "--isolation-level read_uncommitted")
