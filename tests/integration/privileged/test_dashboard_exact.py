"""The dashboard finds what HTTP and the commands find, shows it exactly, and keeps the reader's place.

The tests share one broker. Screenshots are left in `tmp_path`.
"""

from __future__ import annotations

import asyncio
import json
import shlex
from urllib.parse import urlencode

import aiohttp
import pytest

import flyq
from flyq import TopicPartition
from flyq.cli.root import run
from flyq.schema.framing import prefix
from flyq.testing import FlyqBroker
from tests.support import searches
from tests.support.clusters.dashboard import need_browser, register, shows, visit
from tests.support.programs.browser import Browser
from tests.support.searches import TOPIC
from tests.support.waiting import until

pytestmark = pytest.mark.privileged

ROWS = "[...document.querySelectorAll('.records tbody tr')].map((row) => row.dataset.at)"
FINISHED = "/^(\\d+ records?|No matching records)/.test(document.querySelector('.outcome')?.innerText)"
INFO = rb"[INFO] C:\users\u00e9x a\/b"
AMOUNTS = b'{"large":12345678901234567.89,"small":10.50}'
CHANGE_RESPONSES = """(change) => {
  window.EventSource = class { addEventListener() {} close() {} };
  window.original ??= window.fetch;
  window.fetch = async (path, options) => {
    const response = await window.original(path, options);
    return response.ok ? Response.json(change(path, await response.json())) : response;
  };
}"""


@pytest.fixture(scope="module")
def address():
    need_browser()
    with FlyqBroker() as broker:
        yield broker.bootstrap_servers


@pytest.fixture(scope="module")
def stored(address):
    return asyncio.run(searches.fill(address))


def texts(selector):
    return f"[...document.querySelectorAll({selector!r})].map((it) => it.innerText.trim())"


async def go(browser, path, condition):
    """Change the page without loading the scripts again."""
    await browser.evaluate("document.querySelector('main').replaceChildren()")
    await browser.evaluate(f"location.hash = '#/manual/none'; location.hash = {json.dumps('#/' + path)}")
    await browser.until(condition)


def has(text, selector="main"):
    return f"document.querySelector({selector!r})?.innerText.includes({json.dumps(text)})"


async def click(browser, text):
    controls = "[...document.querySelectorAll('main :is(button, label, summary)')]"
    control = f"{controls}.find((it) => it.offsetParent && it.innerText.includes({text!r}))"
    await browser.until(control)
    await browser.evaluate(f"{control}.click()")


def test_the_page_http_and_the_command_agree(address, stored, tmp_path, capfdbinary):
    async def search_all():
        commands = []
        async with Browser(tmp_path / "browser") as browser:
            await visit(browser, f"http://{address}/ui/#/messages", TOPIC)
            for search in searches.searches(stored, 4):
                await go(browser, f"messages/{TOPIC}?{urlencode(search.form)}", FINISHED)
                if len(search.expected) > 50:
                    await click(browser, "Older" if search.form["show"] in ("newest", "index") else "More")
                    await browser.until(f"{ROWS}.length > 50 && {FINISHED}")
                assert await browser.evaluate(ROWS) == search.expected[:100], search.form
                assert await searches.over_http(address, search, 500) == search.expected, search.form
                await click(browser, "Equivalent command")
                await browser.until(has("flyq", "details code"))
                commands.append((search, *await browser.evaluate(texts("details code"))))
            assert browser.page_errors == []
        return commands

    for search, command in asyncio.run(search_all()):
        capfdbinary.readouterr()
        assert run([*shlex.split(command)[1:], "-f", "%p:%o\\n"]) == 0
        assert capfdbinary.readouterr().out.decode().split() == search.expected[:100], command


async def test_values_figures_and_places(address, stored, tmp_path):
    async with Browser(tmp_path / "browser") as browser, flyq.connect(address) as client:
        await browser.set_viewport(1280, 900)
        await visit(browser, f"http://{address}/ui/#/messages", TOPIC)
        await check_values(browser, client, address)
        await check_external_registry(browser, client)
        await check_bytes_out(browser, client, address)
        await check_linked_records(browser, tmp_path)
        await check_live(browser)
        await check_schemas(browser, address)
        await check_long_lists(browser, client)
        await check_problems_among_partitions(browser, client, tmp_path)
        assert [error for error in browser.page_errors if "Failed to load resource" not in error] == []


async def test_a_table_keeps_the_focus_when_a_column_appears_or_disappears(address, tmp_path):
    """A group's column of actions appears only once the user's permissions are known."""
    script = """import('/ui/table.js').then(({ Table }) => {
      const link = (name) => Object.assign(document.createElement('a'), { href: '#', textContent: name });
      const optional = (title) => ({ title, of: (row) => row.note, shownIf: (rows) => rows[0].note });
      const columns = [optional('Before'), { title: 'Name', of: (row) => row.name, draw: link }, optional('After')];
      const table = new Table({ label: 'Test', columns, key: (row) => row.name });
      document.body.append(table.node);
      table.set([{ name: 'a', note: '' }]);
      table.node.querySelector('a').focus();
      return ['x', '', 'y'].map((note) => {
        table.set([{ name: 'a', note }]);
        const rows = [...table.node.querySelectorAll('tr')].map((row) => [...row.cells].map((it) => it.textContent));
        return [document.activeElement === table.node.querySelector('a'), ...rows];
      });
    })"""
    async with Browser(tmp_path / "browser") as browser:
        await visit(browser, f"http://{address}/ui/#/groups", "Groups")
        assert await browser.evaluate(script) == [
            [True, ["Before", "Name", "After"], ["x", "a", "x"]],
            [True, ["Name"], ["a"]],
            [True, ["Before", "Name", "After"], ["y", "a", "y"]],
        ]


async def check_values(browser, client, address):
    url = f"http://{address}/registry/subjects/amounts-value/versions"
    async with aiohttp.request("POST", url, json={"schemaType": "JSON", "schema": "{}"}) as response:
        framed = prefix((await response.json())["id"]) + AMOUNTS
    await client.admin.create_topics({name: {"num_partitions": 1} for name in ("amounts", "plain")})
    async with client.producer() as producer:
        await producer.send("amounts", framed)
        for value in (INFO, (0x0100_0000_0001).to_bytes(8), b"x" * 300_000 + b"needle", b"\x81\xfa\x41\x9f\xeb\x85"):
            await producer.send("plain", value)

    await go(browser, "messages/amounts?record=0:0", has('"large": 12345678901234567.89,\n  "small": 10.50', ".record"))
    await browser.until(has(AMOUNTS.decode(), ".records"))
    await go(browser, "messages/plain?show=start&record=0:1", f"{FINISHED} && {has('Size', '.record')}")
    shown = await browser.evaluate(texts("td.value"))
    assert (shown[0], shown[1], shown[3]) == (INFO.decode(), "00 00 01 00 00 00 00 01", "[ 19.99 ]")
    assert await browser.evaluate(texts(".tabs button")) == ["Hex", "Integer", "Text"]
    assert "schema" not in (await browser.evaluate(texts(".record")))[0]
    await click(browser, "Integer")
    await browser.until(has(str(0x0100_0000_0001), ".record pre"))

    await browser.press("/")
    await browser.type("needle")
    await browser.press("Enter")
    await shows(browser, "1 record (end of results)")
    assert "could not be searched" not in await browser.text()
    await browser.evaluate("document.querySelector('.records button').click()")
    await browser.until(has("needle", ".record mark"))
    assert await browser.evaluate("document.querySelector('mark').getBoundingClientRect().bottom < innerHeight")
    await click(browser, "earlier characters")
    await browser.until("document.querySelector('.record pre').textContent.length === 300006")


async def check_external_registry(browser, client):
    """The ids of another registry mean nothing here, so only the stored bytes are searched, and the page says so."""
    fields = [{"name": "name", "type": "string"}]
    await client.admin.create_topics({"external": {"num_partitions": 1}})
    async with client.producer() as producer:
        await producer.send("external", searches.avro(100_001, fields, name="ann"))
    await go(browser, "messages/external?value=ann&record=0:0", f"{has('1 record')} && {has('Size')}")
    assert "not decoded" not in await browser.text()
    await go(browser, "messages/external?has=name=ann", has("unless this cluster's registry has their schema"))


async def check_bytes_out(browser, client, address):
    async def sent():
        async with aiohttp.request("GET", f"http://{address}/metrics") as response:
            lines = (await response.text()).splitlines()
        wanted = tuple(f'flyq_topic_sent_bytes_total{{topic="{topic}"}}' for topic in ("plain", TOPIC))
        return sum(float(line.split()[1]) for line in lines if line.startswith(wanted))

    await client.admin.reset_group_offsets("stopped", {TopicPartition("plain", 0): 0})
    before = await sent()
    await go(browser, "groups/stopped", has("plain-0"))
    await go(browser, "topics/plain", has("stopped"))
    await go(browser, f"messages/{TOPIC}?show=index&field=key&is=ann&record=0:0", f"{FINISHED} && {has('Size')}")
    await go(browser, "messages/plain?live=1", has("updated live"))
    assert await sent() == before
    async with aiohttp.request("GET", f"http://{address}/v1/topics/plain/records") as response:
        await response.read()
    assert await sent() > before + 300_000

    await go(browser, "groups/stopped", has("plain-0"))
    await browser.evaluate("document.querySelector('main tbody a[href*=from]').focus()")
    await client.admin.reset_group_offsets("stopped", {TopicPartition("plain", 0): 2})
    await browser.until("document.activeElement.href?.endsWith('from=2')")


async def check_linked_records(browser, tmp_path):
    await go(browser, f"messages/{TOPIC}?record=0:40", "document.querySelector('tr.open')")
    await browser.until("document.querySelector('tr.open').getBoundingClientRect().bottom < innerHeight")
    assert len(await browser.evaluate(ROWS)) > 100
    widths = "[...document.querySelectorAll('tr.open :is(.record-key, .value)')].map((it) => it.offsetWidth)"
    key, value = await browser.evaluate(widths)
    assert key > 180 and value > 480
    (tmp_path / "linked.png").write_bytes(await browser.screenshot())
    await go(browser, f"messages/{TOPIC}?partition=1&record=0:40", has("The open record is not among these rows"))


async def check_live(browser):
    await go(browser, f"messages/{TOPIC}?show=index&field=key&is=ann", FINISHED)
    rows = await browser.evaluate(ROWS)
    await click(browser, "Live")
    await shows(browser, "updated live")
    assert await browser.evaluate(ROWS) == rows and "is=ann" in await browser.evaluate("location.hash")

    await browser.call("Network.setBlockedURLs", urls=["*/lookup?*"])
    await shows(browser, "The broker did not respond")
    assert await browser.evaluate(ROWS) == rows
    await browser.call("Network.setBlockedURLs", urls=[])
    without_partition = """(path, page) => !path.includes('/lookup?') ? page : {
      ...page,
      records: page.records.filter((record) => record.partition !== 0),
      unavailable: [{ partition: 0, reason: 'it has no leader' }],
    }"""
    await browser.evaluate(f"({CHANGE_RESPONSES})({without_partition})")
    await shows(browser, "1 partition could not be searched. Partition 0: it has no leader")
    assert await browser.evaluate(ROWS) == rows
    await go(browser, f"messages/{TOPIC}?show=index&field=key&is=ann", has("Searched to the end in 5 of 6 partitions"))
    await browser.evaluate("window.fetch = window.original")
    await click(browser, "Retry these partitions")
    await browser.until(f"{ROWS}.join() === {','.join(rows)!r}")
    await visit(browser, await browser.evaluate("location.href"), "records")


async def check_schemas(browser, address):
    fields = [{"name": f"field{number}", "type": "int"} for number in range(80)]
    await register(address, "absent-value", fields)
    await register(address, "absent-value", [*fields[:-1], {"name": "field79", "type": "long"}])
    await go(browser, "schemas/absent-value?against=1", has("equal lines"))
    assert await browser.evaluate("document.querySelector('ins').getBoundingClientRect().bottom < innerHeight")
    await browser.until("performance.getEntriesByType('resource').some((it) => it.name.endsWith('/topics/absent'))")
    assert 'field3"' not in await browser.text() and not await browser.evaluate(has("Topic", ".head"))
    await click(browser, "equal lines")
    await shows(browser, 'field3"')
    await go(browser, "schemas/amounts-value", has("Topic", ".head"))


async def check_long_lists(browser, client):
    await client.admin.create_topics({f"many-{number:02}": {"num_partitions": 1} for number in range(70)})
    last_row = "main tbody tr:nth-child(70)"
    await go(browser, "topics?q=many", has("0 B/s", last_row))
    await click(browser, "Topic")
    await click(browser, "Topic")
    await visit(browser, await browser.evaluate("location.href"), "many-69")
    assert (await browser.evaluate(texts("tbody a")))[:2] == ["many-69", "many-68"]
    await go(browser, "partitions?q=many", f"document.querySelector('{last_row} [title=\"1 leader\"]')")


async def check_problems_among_partitions(browser, client, tmp_path):
    await client.admin.create_topics({"hundred": {"num_partitions": 100}})
    await browser.set_viewport(390, 800)
    one_problem = """(path, page) => {
      const problem = { kind: 'under-replicated', reason: 'broker 2 is out of sync', severity: 'warning' };
      if (path.includes('hundred/partitions/health')) page.partitions[77].problems = [problem];
      return page;
    }"""
    await browser.evaluate(f"({CHANGE_RESPONSES})({one_problem})")
    await go(browser, "topics/hundred", has("under replicated"))
    await click(browser, "State")
    badge = "document.querySelector('tbody tr:first-child .state.warn')"
    assert await browser.evaluate(f"{badge}.getBoundingClientRect().right < innerWidth")
    (tmp_path / "problem.png").write_bytes(await browser.screenshot())
    await click(browser, "With problems")
    await shows(browser, "1 of 100 partitions")

    await visit(browser, await browser.evaluate("location.href"), "No partition has a problem")
    await client.admin.delete_topics(["hundred"])
    await browser.until("document.querySelector('.deleted [role=alert]')")
    # No update is overdue, however long the page stays open.
    is_stale = """import('/ui/table.js').then(({ Table: { page } }) => {
      const now = Date.now;
      Date.now = () => now() + 60_000;
      page.checkAge(false);
      Date.now = now;
      return page.isStale;
    })"""

    async def is_current():
        return not await browser.evaluate(is_stale)

    await browser.until(f"!{texts('main')}[0].includes('Settings')")
    await until(is_current, "that no update is overdue")
