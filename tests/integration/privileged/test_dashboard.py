"""The dashboard in a real browser, in front of three real brokers."""

from __future__ import annotations

import asyncio
import os
import shlex
from pathlib import Path
from unittest.mock import patch

import pytest

from flyq import TopicPartition
from flyq.cli.root import run
from flyq.model.messages.core import ApiVersionsRequest
from flyq.model.security import Acl, Operation, ResourceKind
from flyq.protocol import apis
from tests.support.clusters import dashboard
from tests.support.clusters.cluster import ProcessCluster
from tests.support.clusters.dashboard import HOSTILE, show
from tests.support.commands import environment
from tests.support.programs.browser import Browser, PageError
from tests.support.security.broker import Secure
from tests.support.transactions.raw_producer import RawProducer, call

cluster, browser = dashboard.cluster, dashboard.browser

pytestmark = pytest.mark.privileged


async def kill_a_leader(browser: Browser, cluster: ProcessCluster) -> None:
    """Kill the leader of `orders`, and wait until another broker's dashboard reports it."""
    leader = await cluster.leader("orders")
    other = next(node for node in cluster.nodes.values() if node.node_id != leader.node_id)
    await browser.open("about:blank")
    await browser.open(f"http://{other.address}/ui/#/")
    await browser.until("document.querySelector('main')?.innerText.includes('Everything is healthy')")
    await leader.kill()
    await browser.until(f"document.querySelector('.reasons')?.innerText.includes('broker {leader.node_id}')")


PAGES = {
    "": "Everything is healthy",
    "brokers": "Broker 3",
    "topics": "orders",
    "topics/orders": "High watermark",
    "partitions": "Broker 2",
    "messages": "orders",
    "messages/orders": "Newest first",
    "groups": "workers",
    "groups/workers": "Committed",
    "clients": "connected",
    "dead-letters": "No topic has dead letters",
    "transactions": "No unfinished transactions",
    "compaction": "latest-0",
    "activity": "create topics",
}
"""What each page must show."""


async def fill(cluster: ProcessCluster) -> None:
    """Topics, records that try to be more than text, and a group."""
    client = await cluster.client()
    await client.admin.create_topics(
        {
            "orders": {"num_partitions": 3, "replication_factor": 3, "configs": {"index.secondary": "key"}},
            "latest": {"num_partitions": 1, "replication_factor": 3, "configs": {"cleanup.policy": "compact"}},
        }
    )
    async with client.producer() as producer:
        for number in range(60):
            await producer.send("orders", b'{"number": %d}' % number, key=b"k%d" % number, partition=number % 3)
        text = HOSTILE.encode()
        await producer.send_and_wait("orders", text, key=text, headers=[(HOSTILE, text)], partition=1)
        await producer.send_and_wait("latest", b"\xa2\x61a\x01\x61b\xf5", key=b"cbor")
    for group in ("workers", HOSTILE):
        async with client.consumer("orders", group_id=group, auto_offset_reset="earliest") as consumer:
            await consumer.getone()
            await consumer.commit()


async def test_every_page_records_and_a_killed_leader(
    cluster: ProcessCluster, browser: Browser, capfd: pytest.CaptureFixture[str]
) -> None:
    await fill(cluster)
    await cluster.in_sync()
    for path, text in PAGES.items():
        await show(browser, cluster, path, text)
        assert await browser.evaluate("document.querySelector('[role=alert]')?.innerText ?? ''") == "", path

    await find_a_record_by_keys(browser, cluster)
    await the_command_finds_the_same(browser, cluster, capfd)
    await hostile_input_is_escaped(browser, cluster)

    await check_lag_and_axes(browser, cluster)
    await check_sparse_latency(browser)

    await kill_a_leader(browser, cluster)
    await browser.until("/led by|changed leader/.test(document.querySelector('.events').innerText)")
    # Other findings of a failover soon disappear, together with their advice.
    fenced = "[...document.querySelectorAll('.reasons > li')].find((li) => /broker is fenced/.test(li.innerText))"
    await browser.until(fenced)
    await browser.evaluate(f"{fenced}.querySelector('.how').click()")
    await browser.until(f"{fenced}?.querySelector('.advice li, .advice p')")
    assert browser.page_errors == []


async def after_navigation(browser: Browser, script: str) -> None:
    """Wait for a condition on the next page. Chromium fails an evaluation during which the page is replaced."""
    try:
        await browser.until(script)
    except PageError:
        await browser.until(script)


async def log_in_and_out(browser: Browser, secure: Secure) -> None:
    home, shown = f"https://127.0.0.1:{secure.port}/ui/", "document.querySelector('.session:not([hidden])')"
    at_login = "location.pathname === '/login' && document.readyState === 'complete'"
    login = await secure.user("ann", [Acl("User:ann", Operation.ALL, ResourceKind.ALL, "*")])
    await browser.call("Security.setIgnoreCertificateErrors", ignore=True)  # the test's own CA

    await browser.open(home)
    await browser.until(at_login)
    await browser.evaluate("document.forms[0].user.value = 'ann'; document.forms[0].password.focus()")
    await browser.type(login.password)
    await browser.press("Enter")
    await after_navigation(browser, f"{shown}?.textContent === 'Logged in as annLog out'")
    await browser.evaluate("document.querySelector('.session button').click()")
    await after_navigation(browser, at_login)
    assert (await browser.call("Network.getCookies"))["cookies"] == []

    async with secure.connect() as client:
        # A proxy would send its header again, so there is no button.
        token = await client.admin.create_token("ann")
        await browser.call("Network.setExtraHTTPHeaders", headers={"Authorization": f"Bearer {token}"})
        await browser.open(home)
        await browser.until(f"{shown}?.textContent === 'Logged in as ann' && document.querySelector('#foot .ok')")
        await client.admin.delete_token(token.split("_")[1])
    await after_navigation(browser, "!document.querySelector('#foot')")  # it was reloaded, and refused


async def check_lag_and_axes(browser: Browser, cluster: ProcessCluster) -> None:
    client = await cluster.client()
    await client.admin.create_topics(["old"])
    async with client.producer() as producer:
        for _ in range(2):
            await producer.send("old", b"v", timestamp=1)
    async with client.consumer("old", group_id="archiver", auto_offset_reset="earliest") as consumer:
        await consumer.getone()
        await consumer.commit()
    await show(browser, cluster, "", "more than 5 minutes behind")
    assert await browser.evaluate("document.querySelector('.lagging tbody a').innerText") == "archiver"
    await browser.until("/B.s/.test(document.querySelector('.value-axis').innerText)")
    await browser.until("/^[0-9]{2}:[0-9]{2}/.test(document.querySelector('.time-axis').innerText)")
    await show(browser, cluster, "topics/old", "archiver")
    await client.admin.delete_groups(["archiver"])
    await show(browser, cluster, "", "Everything is healthy")


async def check_sparse_latency(browser: Browser) -> None:
    script = """import('./plot.js').then(({ Plot }) => {
        const plot = new Plot({ title: 'p99', format: String, sparse: true });
        plot.set([5, null, 7, null].map((value, n) => ({ at: Date.now() - 8000 + 2000 * n, value })));
        return [plot.value.textContent, plot.dots.getAttribute('d').split('M').length - 1];
    })"""
    assert await browser.evaluate(script) == ["7", 2]


async def find_a_record_by_keys(browser: Browser, cluster: ProcessCluster) -> None:
    """From the list of topics to one record, without a mouse."""
    await show(browser, cluster, "topics", "orders")
    await browser.press("/")
    await browser.type("ord")
    await browser.until("document.querySelectorAll('tbody a').length === 1")
    await browser.press("ArrowDown")
    await browser.press("Enter")
    await browser.until("document.querySelector('h1')?.innerText === 'orders'")
    await browser.evaluate("document.querySelector('a.button.main').focus()")
    await browser.press("Enter")
    await browser.until("document.querySelectorAll('.records tbody tr').length === 50")
    await browser.evaluate(
        "[...document.querySelectorAll('.form label')].find(l => /Key/.test(l.innerText)).control.focus()"
    )
    await browser.type("k41")
    await browser.press("Enter")
    await browser.until("document.querySelectorAll('.records tbody tr').length === 1")
    await browser.evaluate("document.querySelector('.records button').focus()")
    await browser.press("Enter")
    await browser.until("document.querySelector('.content.json')?.innerText.includes('\"number\": 41')")
    command = await browser.evaluate("document.querySelector('.record .command code').innerText")
    assert command == f"flyq consume orders -p 2 -o 13 -n 1 -b {cluster.nodes[1].address}"


async def the_command_finds_the_same(
    browser: Browser, cluster: ProcessCluster, output: pytest.CaptureFixture[str]
) -> None:
    """Through a cluster, and from an offset that one partition no longer has."""
    await (await cluster.client()).admin.delete_records({TopicPartition("orders", 0): 19})
    for query, count in {
        "": 42, "key=k4": 1, "partition=1&key=k40": 1, "show=start&key=k4": 1, "value=number%22: 7}": 1,
        "show=offset&from=18": 6, "show=offset&from=18&partition=0": 1, "show=index&field=key&is=k3*": 6,
    }.items():  # fmt: skip
        rows, found = await page_and_command(browser, output, query, count)
        assert (len(rows), found) == (count, rows), query


async def page_and_command(
    browser: Browser, output: pytest.CaptureFixture[str], query: str, count: int
) -> tuple[list[str], list[str]]:
    """The records of the page and of its command."""
    await browser.evaluate("document.querySelector('main').replaceChildren()")  # what is read next is the next page's
    await browser.evaluate(f"location.hash = {f'#/messages/orders?{query}'!r}")
    await browser.until(f"document.querySelector('main').innerText.includes('{count} record')")
    await browser.evaluate("document.querySelector('details summary').click()")
    await browser.until("document.querySelector('details code')")
    rows = await browser.evaluate("[...document.querySelectorAll('.records tbody tr')].map((row) => row.dataset.at)")
    text = await browser.evaluate("document.querySelector('details code').innerText")
    program, *arguments = shlex.split(text)
    output.readouterr()
    with patch.dict(os.environ, environment(), clear=True):
        code = await asyncio.to_thread(run, [*arguments, "--record-format", "%p:%o\\n"])
    out, err = output.readouterr()
    assert (program, code, err) == ("flyq", 0, ""), text
    return rows, out.split()


async def hostile_input_is_escaped(browser: Browser, cluster: ProcessCluster) -> None:
    """HTML, control characters and turned text, in a key, a header, a value and a group's name."""
    shown = "<img src=x onerror=alert(1)><script>document.title='owned'</script>\u2400\u241b[31m\u27e8U+202E\u27e9evil"
    await show(browser, cluster, "messages/orders?partition=1", "owned")
    await browser.evaluate("document.querySelector('.records button').click()")
    await browser.until("document.querySelector('.record .facts')")
    facts = await browser.evaluate("document.querySelector('.record .facts').innerText")
    assert facts.count(shown) == 3, facts
    assert await browser.evaluate("document.querySelector('.record .content').innerText") == shown
    await show(browser, cluster, "groups", "<img")
    await browser.evaluate("[...document.querySelectorAll('tbody a')].find(a => a.innerText.includes('<img')).click()")
    await browser.until(
        "document.querySelector('h1')?.innerText.startsWith('<img') && /Committed/.test(document.body.innerText)"
    )
    assert await browser.evaluate("document.querySelectorAll('main img, main script').length") == 0
    assert "owned" not in str(await browser.evaluate("document.title")).split("'")[0]


async def test_values_in_every_form_and_the_login(cluster: ProcessCluster, browser: Browser, tmp_path: Path) -> None:
    """CBOR, JSON and bytes, as the page's own code reads them. The login shares the browser, which is slow to start."""
    await browser.open(f"http://{cluster.nodes[1].address}/ui/")
    await browser.until("document.querySelector('h1')")

    async def form(name: str, data: str) -> str | None:
        script = f"Uint8Array.from({data!r}.match(/../g) ?? [], (x) => parseInt(x, 16))"
        found = await browser.evaluate(f"import('/ui/bytes.js').then((m) => m.{name}({script}))")
        return None if found is None else " ".join(str(found).split())

    # RFC 8949, appendix A
    for data, text in {
        "1bffffffffffffffff": "18446744073709551615", "3bffffffffffffffff": "-18446744073709551616", "f93c00": "1",
        "f97c00": "Infinity", "fb3ff199999999999a": "1.1", "fa47c35000": "100000", "f6": "null",
        "4401020304": "h'01020304'",
        "c11a514b67b0": "1(1363896240)", "8301820203820405": "[ 1, [ 2, 3 ], [ 4, 5 ] ]", "a0": "{}",
        "f0": "simple(16)",
        "bf61610161629f0203ffff": '{ "a": 1, "b": [ 2, 3 ] }', "7f657374726561646d696e67ff": '(_ "strea", "ming" )',
    }.items():  # fmt: skip
        assert await form("asCbor", data) == text, data
    for broken in ("", "18", "9a7fffffff", "5b7fffffffffffffff", "ff", "0101", "62c328", "81" * 100 + "01", "1f"):
        assert await form("asCbor", broken) is None, broken
    assert (
        await form("asJson", b'{"n":12345678901234567890,"s":"a,{b}"}'.hex())
        == '{ "n": 12345678901234567890, "s": "a,{b}" }'
    )
    assert await form("asJson", b"{no}".hex()) is None
    assert await form("asHex", b"A\x00\xff".hex()) == "000000 41 00 ff A··"
    assert browser.page_errors == []

    secure = Secure(tmp_path / "secure")
    await secure.start()
    try:
        await log_in_and_out(browser, secure)
    finally:
        await secure.broker.stop()
    assert [error for error in browser.page_errors if "status of 401" not in error] == []


async def test_from_a_held_partition_to_the_abort_command(cluster: ProcessCluster, browser: Browser) -> None:
    admin = (await cluster.client()).admin
    topic_id = (await admin.create_topics({"orders": {"replication_factor": 3}}))["orders"].topic_id
    leader = await cluster.leader("orders")
    connection = await cluster.open(leader, 30)
    try:
        await call(connection, apis.API_VERSIONS, ApiVersionsRequest(forward=True))
        producer = await RawProducer(connection, b"-'\\x41 \xff/" + HOSTILE.encode()).init()
        await producer.send(topic_id, b"v")
    finally:
        connection.close()

    await show(browser, cluster, "topics/orders", "(stable to 0)")
    await browser.evaluate("document.querySelector('tbody a[href^=\"#/transactions\"]').click()")
    await browser.until("document.querySelector('tbody button')?.innerText.includes('<img src=x')")
    await browser.evaluate("document.querySelector('tbody button').click()")
    await browser.until("document.querySelector('.transaction code')")
    assert await browser.evaluate("document.querySelectorAll('main img, main script').length") == 0
    command = shlex.split(await browser.evaluate("document.querySelector('.transaction code').textContent"))
    with patch.dict(os.environ, environment(), clear=True):
        assert await asyncio.to_thread(run, [*command[1:], "--yes"]) == 0
    await browser.until("document.querySelector('.transaction').innerText.includes('has ended')")
    assert browser.page_errors == []


async def test_missed_records_and_partitions_without_a_commit(cluster: ProcessCluster, browser: Browser) -> None:
    client = await cluster.client()
    await client.admin.create_topics({"payments": {"num_partitions": 2, "replication_factor": 3}})
    async with client.producer() as producer:
        for _ in range(5):
            await producer.send("payments", b"paid", partition=0)
    await client.admin.reset_group_offsets("billing", {TopicPartition("payments", 0): 1})
    await client.admin.alter_topics({"payments": {"set": {"retention.ms": 1}}})
    await show(browser, cluster, "groups", "4 missed")
    await show(browser, cluster, "", "retention removed 4 records")
    async with client.consumer("payments", group_id="billing", auto_offset_reset="earliest", enable_auto_commit=False):
        await show(browser, cluster, "groups/billing", "never")
        assert "4 missed" in await browser.evaluate("document.body.innerText")
    assert browser.page_errors == []
