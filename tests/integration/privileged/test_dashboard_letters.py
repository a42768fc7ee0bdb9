"""Replaying, editing and discarding letters in a real browser, checked against what the broker has stored."""

import asyncio
import json
import sys

import pytest

import flyq
from flyq import TopicPartition
from flyq.model.dead_letters import skips_replay
from flyq.model.security import Acl, Operation, ResourceKind
from tests.support.clusters.dashboard import HOSTILE, log_in, need_browser, register, shows, visit
from tests.support.commands import environment
from tests.support.dead_letters import letter_headers, stored, waiting_ids
from tests.support.kafka.listener import kafka_broker
from tests.support.programs.browser import Browser
from tests.support.security.broker import Secure

pytestmark = pytest.mark.privileged

LARGE_ID = 2**62 + 1
BUTTONS = "[...document.querySelectorAll('.selection:not([hidden]) button:not([hidden])')].map((it) => it.innerText)"
HAS_PERMISSIONS = "performance.getEntriesByType('resource').some((it) => it.name.includes('transactional_id'))"


def avro(schema_id, price):
    """An order with `LARGE_ID`, and a price from 0 to 63."""
    return b"\0" + schema_id.to_bytes(4) + b"\x82" + b"\x80" * 8 + b"\x01" + bytes([2 * price])


async def create(client, values, errors=()):
    await client.admin.create_topics({"orders": {"num_partitions": 3}, "dead": {"num_partitions": 1}})
    for group in ("billing", "shipping"):
        await client.admin.reset_group_offsets(group, {TopicPartition("orders", 0): 0})
    async with client.producer() as producer:
        for n, value in enumerate(values):
            await producer.send("dead", value, key=b"k%d" % n, headers=letter_headers(n, *errors[n : n + 1]))


async def click(browser, text, within="main"):
    found = f"[...document.querySelectorAll('{within} :is(a, button)')].find((it) => it.innerText === {text!r})"
    await browser.until(f"{found} && !{found}.disabled")
    await browser.evaluate(f"{found}.focus(); {found}.click()")


async def select(browser, letter):
    box = f"document.querySelector('[aria-label=\"Select {letter}\"]')"
    await browser.until(box)
    await browser.evaluate(f"{box}.click()")


async def tab_to(browser, condition):
    for _ in range(60):
        if await browser.evaluate(f"document.activeElement.{condition}"):
            return
        await browser.press("Tab")
    pytest.fail(f"the keyboard does not reach {condition}")


async def confirm(browser, preview, reason, result):
    """Use only the keyboard."""
    await shows(browser, preview, "dialog .effect:not([aria-busy])")
    await tab_to(browser, "name === 'reason'")
    await browser.type(reason)
    await browser.press("Enter")
    await shows(browser, result, "dialog .result")
    await browser.press("Enter")
    await browser.until("!document.querySelector('dialog')")


async def edit(browser, old, new):
    await browser.until(f"document.querySelector('textarea')?.value.includes({old!r})")
    script = "{{ const it = document.querySelector('textarea'), at = it.value.indexOf({!r}); it.focus(); {} }}"
    await browser.evaluate(script.format(old, f"it.setSelectionRange(at, at + {len(old)})"))
    await browser.type(new)


async def check_layout(browser, path):
    for width in (390, 1280):
        await browser.set_viewport(width, 900)
        assert await browser.evaluate("document.documentElement.scrollWidth") <= width
        path.with_suffix(f".{width}.png").write_bytes(await browser.screenshot())


async def test_fixing_some_letters_and_discarding_the_rest(tmp_path):
    need_browser()
    async with (
        kafka_broker(tmp_path) as broker,
        Browser(tmp_path / "browser") as browser,
        flyq.connect(broker.address) as client,
    ):
        fields = [{"name": "id", "type": "long"}, {"name": "price", "type": "int"}]
        schema_id = await register(broker.address, "orders-value", fields)
        errors = ["Fail: card declined"] * 20 + [f"Fail: no customer {n}" for n in range(240)]
        await create(client, [avro(schema_id, 0)] * 260, errors)
        await browser.set_viewport(1280, 900)
        home = f"http://{broker.address}/ui/#/dead-letters/"
        await visit(browser, f"{home}dead", "260 letters waiting")
        await check_reach(browser)
        await check_keyboard_replay(browser, client, tmp_path)
        await check_edit(browser, client, schema_id, tmp_path)
        await check_discard_of_all(browser, client, schema_id)

        await click(browser, "History")
        await shows(browser, "Edited and replayed", ".history")
        assert await browser.evaluate("document.querySelectorAll('main img, main script').length") == 0
        await check_layout(browser, tmp_path / "history")
        await visit(browser, f"{home}orders", "Not a dead-letter topic")
        assert [error for error in browser.page_errors if "status of 400" not in error] == []  # the refused edit


async def check_reach(browser):
    await shows(browser, "card declined", ".errors")
    for oldest in ("0:60", "0:0"):
        await click(browser, "Older")
        await browser.until(f"document.querySelector('[aria-label=\"Select {oldest}\"]')")
    await browser.evaluate("document.activeElement.blur()")
    await browser.press("/")
    await browser.type("declined")
    await browser.press("Enter")
    await shows(browser, "20 matching letters waiting")


async def check_keyboard_replay(browser, client, tmp_path):
    await shows(browser, "Edit and replay")
    await tab_to(browser, "type === 'checkbox'")
    for key in (" ", "ArrowDown", "ArrowDown", " "):
        await browser.press(key)
    await shows(browser, "2 selected")
    await check_layout(browser, tmp_path / "selection")
    await browser.evaluate("document.querySelector('.search').focus()")
    await tab_to(browser, "innerText === 'Replay'")
    await browser.press("Enter")
    await shows(browser, "skip them: shipping (2 records)", "dialog")
    assert await stored(client, "orders") == []
    await confirm(browser, "This replays 2 letters: 0:17, 0:19", "provider is back", "Replayed 2 letters")
    await shows(browser, "18 matching letters waiting")
    records = await stored(client, "orders")
    assert [record.key for record in records] == [b"k17", b"k19"]
    assert all(skips_replay(b"shipping", it.headers, "orders", it.timestamp, it.key, it.value) for it in records)


async def check_edit(browser, client, schema_id, tmp_path):
    await select(browser, "0:3")
    await click(browser, "Edit and replay")
    await edit(browser, '"price": 0', '"price": "free"')
    await shows(browser, "price", "dialog .effect .bad")
    assert await browser.evaluate("document.querySelector('dialog [type=submit]').disabled")
    await edit(browser, '"free"', "7")
    await shows(browser, '+   "price": 7', "dialog .diff")
    await check_layout(browser, tmp_path / "edit")
    await confirm(browser, "This replays 1 letter", HOSTILE[:28], "Replayed 1 letter")

    await select(browser, "0:4")
    await click(browser, "Edit and replay")
    await edit(browser, '"price": 0', '"price": 8')
    await shows(browser, '"price": 8', "dialog .command")
    text = await browser.evaluate("document.querySelector('dialog .command code').textContent")
    shell = await asyncio.create_subprocess_exec("bash", "-c", f'"$0" -m {text} -y', sys.executable, env=environment())
    assert await shell.wait() == 0
    await confirm(browser, "This replays 1 letter", "again", "Already settled: 0:4")
    edited = (await stored(client, "orders"))[2:]
    assert [(it.key, it.value) for it in edited] == [(b"k3", avro(schema_id, 7)), (b"k4", avro(schema_id, 8))]


async def check_discard_of_all(browser, client, schema_id):
    """A letter that arrives after the selection is not one of "all"."""
    await click(browser, "Show all")
    await click(browser, "Select all 256")
    async with client.producer() as producer:
        await producer.send("dead", avro(schema_id, 0), headers=letter_headers(260))
    await click(browser, "Discard")
    await confirm(browser, "This discards 256 letters", "test orders", "Discarded 256 letters")
    assert await waiting_ids(client, "dead") == ["0:260"]
    receipts = await client.admin.dead_letter_history("dead")
    assert [(it.action, len(it.ids), it.reason) for it in receipts] == [
        ("discard", 256, "test orders"),
        ("edit", 1, "REASON"),
        ("edit", 1, HOSTILE[:28]),
        ("replay", 2, "provider is back"),
    ]


@pytest.mark.heavy
async def test_buttons_follow_the_acls(tmp_path):
    need_browser()
    secure = Secure(tmp_path / "cluster")
    await secure.start()
    try:
        async with Browser(tmp_path / "browser") as browser, secure.connect() as client:
            await browser.call("Security.setIgnoreCertificateErrors", ignore=True)  # the test's own CA
            await create(client, [json.dumps({"id": LARGE_ID, "price": 0}).encode()] * 2)

            async def allow(operation, kind, name):
                await client.admin.alter_acls([Acl("User:ann", Operation[operation], ResourceKind[kind], name)])

            await secure.user("ann")
            await allow("READ", "TOPIC", "dead")
            await allow("READ", "GROUP", "flyq-dead-letters")
            url = f"https://127.0.0.1:{secure.port}/ui/#/dead-letters/dead"
            await browser.open(url)
            await log_in(browser, "ann", "password of ann")
            await shows(browser, "Times are in", "body")
            await visit(browser, url, "2 letters waiting")
            await browser.until(HAS_PERMISSIONS)
            assert await browser.evaluate(BUTTONS) == []

            await allow("WRITE", "TRANSACTIONAL_ID", "flyq-dead-letters.dead")
            await visit(browser, url, "Discard")
            await select(browser, "0:0")
            await click(browser, "Discard")
            await confirm(browser, "This discards 1 letter", "duplicate", "Discarded 1 letter")
            await shows(browser, "Select all 1")
            assert await browser.evaluate(BUTTONS) == ["Select all 1", "Discard"]

            await allow("WRITE", "TOPIC", "orders")
            await allow("DESCRIBE", "GROUP", "billing")
            await visit(browser, url, "Edit and replay")
            await select(browser, "0:1")
            await click(browser, "Edit and replay")
            await edit(browser, '"price": 0', '"price": 5')
            await confirm(browser, "These groups retry them: billing", "ticket 812", "Replayed 1 letter")
            [record] = await stored(client, "orders")
            assert json.loads(record.value) == {"id": LARGE_ID, "price": 5}
            assert ("flyq-edited-by", b"User:ann") in record.headers
            await visit(browser, f"{url}?view=history", "ticket 812")
            await shows(browser, "User:ann", ".history")
    finally:
        await secure.broker.stop()
