"""Subjects, and records with a schema, on the dashboard. Screenshots are left in `tmp_path`."""

from __future__ import annotations

import pytest

import flyq
from tests.support.clusters.dashboard import need_browser, register, shows, visit
from tests.support.kafka.listener import kafka_broker
from tests.support.programs.browser import Browser

pytestmark = pytest.mark.privileged

ID, NAME = {"name": "id", "type": "long"}, {"name": "customer", "type": "string"}
NOTE = {"name": "note", "type": "string", "default": "<img src=x>"}
ODD = "a/b?c#d <img>"


def texts(selector):
    return f"[...document.querySelectorAll({selector!r})].map((it) => it.innerText.replace(/\\s+/g, ' '))"


async def test_subjects_and_decoded_records(tmp_path):
    need_browser()
    async with (
        kafka_broker(tmp_path) as broker,
        Browser(tmp_path / "browser") as browser,
        flyq.connect(broker.address) as client,
    ):
        await browser.set_viewport(1280, 900)
        home = f"http://{broker.address}/ui/#/"
        await client.admin.create_topics(["orders", "orders-eu"])
        await visit(browser, f"{home}schemas", "No matching subjects")
        await register(broker.address, "orders-value", [ID, NAME])
        await register(broker.address, "orders-value", [NOTE, NAME])
        for subject in ("orders-eu-value", ODD):
            await register(broker.address, subject, [ID])
        await check_subjects(browser, home, tmp_path)
        assert await browser.evaluate("document.querySelectorAll('main img').length") == 0
        assert [error for error in browser.page_errors if "status of 404" not in error] == []


async def check_subjects(browser, home, tmp_path):
    await shows(browser, "3 subjects")
    assert (await browser.evaluate(texts("tbody tr")))[2] == "orders-value Avro 2 2 BACKWARD"
    await browser.evaluate("document.querySelector('tbody a').click()")
    await shows(browser, '"name": "id"', ".schema")
    assert await browser.evaluate(texts("h1")) == [ODD]

    await visit(browser, f"{home}topics/orders", "Schemas")
    assert await browser.evaluate(texts(".subjects a")) == ["orders-value"]
    await browser.evaluate("document.querySelector('.subjects a').click()")
    await shows(browser, "Version 2 has the ID")
    await browser.evaluate("document.querySelectorAll('select')[1].focus()")
    await browser.press("1")
    await shows(browser, "Compared with version 1")
    await visit(browser, await browser.evaluate("location.href"), "it adds 3 lines and removes 2")
    assert await browser.evaluate(texts(".diff :is(ins, del)")) == [
        '- "name": "id",',
        '- "type": "long"',
        '+ "name": "note",',
        '+ "type": "string",',
        '+ "default": "<img src=x>"',
    ]
    (tmp_path / "difference.png").write_bytes(await browser.screenshot())
    await visit(browser, f"{home}schemas/orders-value?version=9", "Version 9 not found")
    await visit(browser, f"{home}schemas/orders", "This subject has no versions")
