"""Subjects, and records with a schema, on the dashboard. Screenshots are left in `tmp_path`."""

from __future__ import annotations

import io

import aiohttp
import fastavro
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


def framed(schema_id, fields, **record):
    body = io.BytesIO()
    fastavro.schemaless_writer(body, {"type": "record", "name": "Order", "fields": fields}, record)
    return b"\0" + schema_id.to_bytes(4) + body.getvalue()


async def write(client, value_id, key_id):
    async with client.producer() as producer:
        for customer in ("ann", "Müller <img src=x>"):
            value = framed(value_id, [ID, NAME], id=2**63 - 1, customer=customer)
            await producer.send("orders", value)
            key = framed(key_id, [NAME], customer=customer)
            await producer.send("dead", value, key=key, headers={"flyq-topic": "orders", "flyq-error": "KeyError"})
        await producer.send("orders", framed(999, [ID], id=1))


async def test_subjects_and_decoded_records(tmp_path):
    need_browser()
    async with (
        kafka_broker(tmp_path) as broker,
        Browser(tmp_path / "browser") as browser,
        flyq.connect(broker.address) as client,
    ):
        await browser.set_viewport(1280, 900)
        home = f"http://{broker.address}/ui/#/"
        await client.admin.create_topics({name: {"num_partitions": 1} for name in ("orders", "orders-eu", "dead")})
        await visit(browser, f"{home}schemas", "No matching subjects")
        first = await register(broker.address, "orders-value", [ID, NAME])
        await register(broker.address, "orders-value", [NOTE, NAME])
        for subject in ("orders-eu-value", ODD):
            await register(broker.address, subject, [ID])
        await check_subjects(browser, home, tmp_path)
        await write(client, first, await register(broker.address, "dead-key", [NAME]))
        await check_records(browser, home, tmp_path)
        await check_topic_follows_changes(browser, home, client, broker.address)
        await check_replaced_version(browser, home, broker.address)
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
    await visit(browser, f"{home}schemas/orders-value?version=", "Version 2 has the ID")
    await visit(browser, f"{home}schemas/orders", "This subject has no versions")


async def check_topic_follows_changes(browser, home, client, address):
    await visit(browser, f"{home}topics/orders", "All settings have their defaults")
    await browser.evaluate("document.querySelector('details').open = true")
    await register(address, "orders-key", [ID])
    await client.admin.alter_configs("orders", {"retention.ms": 3_600_000})
    await shows(browser, "orders-key", ".subjects")
    await shows(browser, "3600000", "details")


async def check_replaced_version(browser, home, address):
    """After a permanent deletion, a subject's version numbers are used again."""
    await visit(browser, f"{home}schemas/orders-key", '"name": "id"')
    for query in ("", "?permanent=true"):
        async with aiohttp.request("DELETE", f"http://{address}/registry/subjects/orders-key{query}") as response:
            assert response.status == 200
    await register(address, "orders-key", [NAME])
    await shows(browser, '"name": "customer"', ".schema")


async def check_records(browser, home, tmp_path):
    await visit(browser, f'{home}messages/orders?value="customer":"Müller&record=0:1', "1 record (end of results)")
    await shows(browser, '{"id":9223372036854775807,"customer":"Müller <img src=x>"}', ".records")
    await shows(browser, '"id": 9223372036854775807', ".record .decoded")
    (tmp_path / "record.png").write_bytes(await browser.screenshot())
    await browser.evaluate("document.querySelector('.record .facts a').click()")
    await shows(browser, "Version 1 has the ID")

    await visit(
        browser, f'{home}messages/orders?value="customer":"bob"', "The fields of 1 record could not be searched"
    )
    assert "No matching records" not in await browser.text()
    await browser.evaluate("document.querySelector('.outcome a').click()")
    await shows(browser, "not decoded: schema 999", ".record")

    await visit(browser, f"{home}dead-letters/dead?record=0:0", "orders-value, version 1")
    await shows(browser, '{"customer":"Müller <img src=x>"}', ".letters")
    await browser.evaluate("document.querySelector('input[aria-label$=values]').focus()")
    await browser.type('"customer": "ann"')  # as the record's panel shows it
    await browser.press("Enter")
    await shows(browser, "1 record (end of results)")
    [key] = await browser.evaluate(texts("td.record-key"))
    await visit(browser, f"{home}messages/dead?key={key}", "1 record (end of results)")
