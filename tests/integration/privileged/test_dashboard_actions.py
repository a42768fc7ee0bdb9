"""A group's page changes exactly what it has previewed, also by keyboard, and offers only what the ACLs allow."""

from __future__ import annotations

import asyncio
import json
import shlex
import subprocess
import sys

import pytest

import flyq
from flyq import TopicPartition
from flyq.model.security import Acl, Operation, ResourceKind
from flyq.security.audit.log import read_line
from tests.support.clusters.dashboard import HOSTILE, log_in, need_browser, shows, visit
from tests.support.commands import environment
from tests.support.kafka.listener import kafka_broker
from tests.support.programs.browser import Browser
from tests.support.waiting import until

pytestmark = [pytest.mark.privileged, pytest.mark.heavy]

ORDERS = TopicPartition("orders", 0)
PASSWORD = "a long enough password"
BUTTONS = "[...document.querySelectorAll('main .head button, main td button')].filter((it) => !it.hidden)"
ENTER_TIME = """const time = document.querySelector('[name=time]');
time.value = '2020-01-01T12:00';
time.dispatchEvent(new Event('input', {bubbles: true}))"""
CAN_SEND = "!document.querySelector('dialog [type=submit]').disabled"


async def test_actions_on_groups_and_queues(tmp_path):
    need_browser()
    async with (
        kafka_broker(tmp_path / "data") as broker,
        Browser(tmp_path / "browser") as browser,
        flyq.connect(broker.address) as client,
    ):
        await client.admin.create_topics({name: {"num_partitions": 1} for name in ("orders", "refunds", "emails")})
        async with client.producer() as producer:
            for number in range(10):
                await producer.send("orders", f"order {number} {HOSTILE}".encode(), key=b"ann")
        await browser.set_viewport(1280, 900)
        home = f"http://{broker.address}/ui/#/groups"
        await check_a_running_group(browser, home, client)
        await check_a_queue(browser, home, client)
        await check_restricted_users(browser, home, client)
        assert [error for error in browser.page_errors if "status of 4" not in error] == []
    lines = [read_line(line) for file in tmp_path.rglob("audit/*.jsonl") for line in file.read_bytes().splitlines()]
    reasons = [(line.about.split()[0], line.who) for line in lines if "reason: ticket 812" in line.about]
    assert [verb for verb, _ in reasons] == ["reset", "pause", "reset", "resume", "cancel", "cancel", "reset"]
    assert reasons[-1][1] == "User:ann"


async def offered(browser):
    return await browser.evaluate(f"{BUTTONS}.map((it) => it.innerText)")


async def tab_to(browser, condition):
    for _ in range(60):
        if await browser.evaluate(f"((it) => {condition})(document.activeElement)"):
            return
        await browser.press("Tab")
    pytest.fail(f"the keyboard does not reach {condition}")


async def open_dialog(browser, label):
    await browser.until(f"{BUTTONS}.some((it) => it.innerText === {label!r})")
    await tab_to(browser, f"it.tagName === 'BUTTON' && it.innerText === {label!r}")
    await browser.press("Enter")
    await browser.until("document.querySelector('dialog[open]')?.contains(document.activeElement)")


async def choose(browser, name, steps):
    await tab_to(browser, f"it.name === {name!r}")
    for _ in range(steps):
        await browser.press("ArrowDown")


async def fill_in(browser, name, text):
    await tab_to(browser, f"it.name === {name!r}")
    await browser.type(text)


async def confirm(browser, preview, result):
    """Send the previewed change, close the dialog, and return the command that it showed."""
    await shows(browser, preview, "dialog")
    await browser.until(CAN_SEND)
    await fill_in(browser, "reason", " ")
    await browser.press("Enter")
    assert await browser.evaluate(f"{CAN_SEND} && !document.querySelector('dialog .result').innerText")
    await browser.type("ticket 812")
    command = await browser.evaluate("document.querySelector('dialog .command code').innerText")
    await browser.press("Enter")
    await shows(browser, result, "dialog .result")
    await browser.press("Enter")
    await browser.until("!document.querySelector('dialog')")
    return shlex.split(command)[2:]


async def try_command(words):
    command = [sys.executable, "-m", "flyq", "admin", *words, "--dry-run", "--format=json"]
    return json.loads(await asyncio.to_thread(subprocess.check_output, command, env=environment()))


async def check_a_running_group(browser, home, client):
    """The consumer is stuck at offset 4."""
    handled = []

    async def handle(record):
        if record.offset == 4 and 9 not in handled:
            raise flyq.RetryAfter(3600)
        handled.append(record.offset)

    async def committed():
        return getattr((await client.admin.group_offsets("billing")).get(ORDERS), "offset", None)

    async def has_committed(offset):
        return await committed() == offset

    await client.admin.alter_group("billing", {"heartbeat.interval.ms": "500"})
    options = {"group_id": "billing", "auto_offset_reset": "earliest", "auto_commit_interval_ms": 100}
    async with client.consumer("orders", **options) as consumer:
        run = asyncio.create_task(consumer.run(handle, dead_letter_topic=None))
        await until(lambda: has_committed(4))
        await visit(browser, f"{home}/billing", "1 member")
        await open_dialog(browser, "Skip this record")
        command = await confirm(browser, "order 4 <img src=x", "skips 1")
        assert command[:8] == ["groups", "reset-offsets", "billing", "orders", "-p", "0", "--shift-by", "1"]
        await until(lambda: has_committed(10))
        assert handled == [0, 1, 2, 3, 5, 6, 7, 8, 9]

        await open_dialog(browser, "Pause")
        await choose(browser, "duration", 2)
        pause = await confirm(browser, "the whole group for 20 minutes", "Paus")
        assert await browser.evaluate("document.activeElement.innerText") == "Pause"
        await shows(browser, "Reason: ticket 812", ".pauses")
        await shows(browser, "paused · 1 member", ".sub")
        [stored] = (await client.admin.describe_groups(["billing"]))[b"billing"].pauses
        assert (stored.topics, stored.until_ms - stored.since_ms) == ({}, 1_200_000)

        await open_dialog(browser, "Rewind")
        await choose(browser, "target", 1)
        await fill_in(browser, "offset", "70")
        await shows(browser, "has the offsets 0 to 10, not 70", "dialog")
        assert not await browser.evaluate(CAN_SEND)
        await browser.evaluate("document.activeElement.select()")
        await browser.type("7")
        rewind = await confirm(browser, "goes back 3", "The offsets are stored")
        assert (await committed(), len(handled)) == (7, 9)
        for shown in (pause, rewind):
            await try_command(shown)

        await open_dialog(browser, "Resume")
        await confirm(browser, "the whole group: ticket 812", "Resumed")
        await tab_to(browser, "it.innerText === 'orders-0'")
        await until(lambda: handled[9:] == [7, 8, 9])
        await browser.until("document.querySelector('a[href*=\"from=10\"]')")
        assert await browser.evaluate("document.activeElement.innerText") == "orders-0"
    await run
    await shows(browser, "no members · coordinated", ".sub")


async def check_a_queue(browser, home, client):
    async with client.producer() as producer, client.worker("emails", group_id="senders") as worker:
        await producer.send("emails", b"reminder", headers=flyq.not_before(3600))
        await producer.send("emails", b"now")
        await (await anext(aiter(worker))).accept()
    async with client.producer() as producer:
        for text in (b"wrong address", b"last"):
            await producer.send("emails", text, key=text)
    await visit(browser, f"{home}/senders", "1 job scheduled")
    await open_dialog(browser, "Cancel")
    await confirm(browser, "reminder", "The job was cancelled.")
    assert (await client.admin.queue_jobs("senders")).total == 0
    await open_dialog(browser, "Cancel a job")
    await fill_in(browser, "offset", "1")
    await shows(browser, "it has already run", "dialog")
    await browser.evaluate("document.activeElement.select()")
    await browser.type("2")
    command = await confirm(browser, "wrong address", "The job was cancelled.")
    assert (await try_command(command))["jobs"][0]["offset"] == 2
    async with client.worker("emails", group_id="senders") as worker:
        assert (await anext(aiter(worker))).record.value == b"last"


async def check_restricted_users(browser, home, client):
    """Bob may only look. Ann may alter the group, and read one of its topics."""
    refunds = TopicPartition("refunds", 0)
    await client.admin.reset_group_offsets("billing", {ORDERS: 5, refunds: 0})
    rules = [Acl(user, Operation.DESCRIBE, ResourceKind.ALL, "*") for user in ("User:ann", "User:bob")]
    rules += [Acl(user, Operation.READ, ResourceKind.TOPIC, "orders") for user in ("User:ann", "User:bob")]
    rules += [Acl("User:ann", Operation.ALTER, ResourceKind.GROUP, "billing")]
    for user in ("admin", "ann", "bob"):
        await client.admin.create_user(user, PASSWORD)
    await client.admin.alter_acls([*rules, Acl("User:admin", Operation.ALL, ResourceKind.ALL, "*")])
    async with flyq.connect(home.split("/")[2], user="admin", password=PASSWORD) as superuser:
        await superuser.admin.enforce_acls(True)
        await browser.call("Emulation.setTimezoneOverride", timezoneId="Asia/Kolkata")
        for user in ("bob", "ann"):
            await browser.open("about:blank")
            await browser.open(home.replace("ui/", "login") + "/billing")
            await log_in(browser, user, PASSWORD)
            await shows(browser, "refunds-0")
            if user == "bob":
                await browser.until("performance.getEntries().some((it) => it.name.includes('/v1/permissions/'))")
                request = "{method: 'POST', headers: {'Content-Type': 'application/json'}, body: '{}'}"
                refusal = await browser.evaluate(f"fetch('/v1/groups/billing/resume', {request}).then((r) => r.text())")
                assert "may not alter group billing" in refusal
                assert await offered(browser) == []
        await open_dialog(browser, "Rewind")
        await choose(browser, "target", 4)
        await browser.evaluate(ENTER_TIME)
        await shows(browser, "--to-datetime 2020-01-01T06:30:00.000Z", "dialog")
        assert await offered(browser) == ["Pause", "Rewind", "Skip this record"]
        assert "refunds" not in await browser.evaluate("document.querySelector('dialog').textContent")
        await confirm(browser, "goes back 5", "The offsets are stored")
        assert (await superuser.admin.group_offsets("billing"))[ORDERS].offset == 0
