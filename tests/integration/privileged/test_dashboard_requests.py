"""The dashboard's scripts in a browser, with some responses replaced by those of a larger or slower cluster."""

import json

import aiohttp
import pytest

from flyq.gateway.rest.live import MAX_PATHS, MAX_STREAMS
from tests.support.clusters import dashboard
from tests.support.clusters.cluster import ProcessCluster
from tests.support.clusters.dashboard import need_browser, show
from tests.support.json_texts import SHOWN

pytestmark = pytest.mark.privileged
browser = dashboard.browser

LIST_BROKERS = """(ids) => {
  const original = window.fetch;
  const brokers = ids.map((id) => ({ broker_id: id }));
  window.polls = [];
  window.fetch = (path, options) => {
    if (path === "/v1/brokers") return Promise.resolve(Response.json({ brokers }));
    if (path.startsWith("/v1/compaction")) window.polls.push(options.signal);
    return original(path, options);
  };
}"""

SEARCH = """async (responses, wanted) => {
  const { Search } = await import("/ui/search.js");
  const original = window.fetch;
  window.fetch = async (path, options) => {
    return path.startsWith("/records") ? Response.json(responses.shift()) : original(path, options);
  };
  const search = new Search({ path: "/records", parameters: new URLSearchParams(), partition: null }, 2, wanted);
  await search.run(Infinity, () => false);
  return search.records.map((record) => record.timestamp);
}"""


@pytest.fixture
async def cluster(tmp_path):
    need_browser()
    async with ProcessCluster(tmp_path / "cluster", 1, shim=False) as made:
        yield made


@pytest.mark.heavy
async def test_a_page_follows_more_paths_than_a_stream_allows(cluster, browser):
    admin = (await cluster.client()).admin
    absent = list(range(101, 101 + MAX_PATHS))
    for topic, brokers in (("streamed", [1, *absent]), ("polled", [*absent, 1])):
        await show(browser, cluster, "topics", "Topics")
        await browser.evaluate(f"({LIST_BROKERS})({brokers})")
        await browser.evaluate("location.hash = '#/compaction'")
        # The errors for the absent brokers show that the first responses have arrived.
        await browser.until("document.querySelector('[role=alert]')")
        await admin.create_topics({topic: {"num_partitions": 1, "configs": {"cleanup.policy": "compact"}}})
        await browser.until(f"document.querySelector('main').innerText.includes('{topic}-0')")

    await browser.evaluate("location.hash = '#/topics'")
    await browser.until("window.polls.every((signal) => signal.aborted)")


def response(partition, timestamps, *, timed_out=False):
    return {
        "records": [{"partition": partition, "timestamp": timestamp} for timestamp in timestamps],
        "partitions": [{"partition": number, "low": 0, "high": 100} for number in (0, 1)],
        "partition_count": 2,
        "cursor": "0:0,1:0",
        "more": True,
        "timed_out": timed_out,
        "unavailable": [],
    }


@pytest.mark.extended
async def test_a_search_leaves_no_gap_after_a_timeout(cluster, browser):
    """The first response omits partition 1, whose records are older and need two more responses."""
    responses = [response(0, [50, 60, 70], timed_out=True), response(1, [10]), response(1, [20, 30])]
    await show(browser, cluster, "topics", "Topics")
    assert await browser.evaluate(f"({SEARCH})({json.dumps(responses)}, 3)") == [10, 20, 30]


async def shows(browser, text, selector="main"):
    await browser.until(f"document.querySelector({selector!r})?.innerText.includes({text!r})")


async def test_escaped_json_is_found_and_shown(cluster, browser):
    client = await cluster.client()
    await client.admin.create_topics(["people"])
    async with client.producer() as producer:
        for name in ("Möller", "Müller"):
            value, text = json.dumps({f"{name}😀\u202e": 2**64 + 1}).encode(), json.dumps([name]).encode()
            await producer.send("people", value, key=text, headers={"who": text, "flyq-topic": b"source"})
    await show(browser, cluster, 'messages/people?value=Müller😀&key=["Müller"]&header=who=["Müller"]', "1 record")
    expected = r'"Müller😀\u202e": 18446744073709551617'
    await shows(browser, expected, ".records")
    await browser.evaluate("document.querySelector('.records tbody tr').click()")
    await shows(browser, expected, ".record .json")
    assert (await browser.evaluate("document.querySelector('.record').innerText")).count('["Müller"]') == 2
    await browser.evaluate("document.querySelectorAll('[role=tab]')[1].click()")
    await shows(browser, value.decode(), ".record .text")
    await show(browser, cluster, "dead-letters/people", '["Müller"]')
    script = f"import('/ui/bytes.js').then((module) => {json.dumps(list(SHOWN))}.map(module.readable))"
    assert await browser.evaluate(script) == list(SHOWN.values())
    assert browser.page_errors == []


async def test_a_page_without_a_stream_polls(cluster, browser):
    admin, node = (await cluster.client()).admin, cluster.nodes[1]
    await admin.create_topics({"first": {"configs": {"cleanup.policy": "compact"}}})
    async with aiohttp.ClientSession() as http:
        streams = [await http.get(f"http://{node.address}/v1/live?path=/v1/topics") for _ in range(MAX_STREAMS)]
        await show(browser, cluster, "compaction", "first-0")
        await shows(browser, "Polling", "#foot")
        await admin.create_topics({"second": {"configs": {"cleanup.policy": "compact"}}})
        await shows(browser, "second-0")
        assert "not responding" not in await browser.text()
        for stream in streams:
            stream.close()
    await shows(browser, "Live", "#foot")

    # A proxy that buffers the stream, and then a response that is too large for an event.
    await browser.evaluate(
        "window.EventSource = class extends EventTarget { constructor() { super(); window.stream = this; } close() {} }"
    )
    await browser.evaluate("location.hash = '#/compaction?again'")
    await shows(browser, "Polling", "#foot")
    event = {"data": json.dumps({"error": {"details": {"poll": True}}})}
    await browser.evaluate(f"window.stream.dispatchEvent(new MessageEvent('0', {json.dumps(event)}))")
    await shows(browser, "Live", "#foot")
    await admin.create_topics({"fourth": {"configs": {"cleanup.policy": "compact"}}})
    await shows(browser, "fourth-0")

    await show(browser, cluster, "compaction", "first-0")
    await node.kill()
    await shows(browser, "is not responding")
    await shows(browser, "Reconnecting", "#foot")


async def test_many_late_groups_are_named(cluster, browser):
    await dashboard.show(browser, cluster, "groups", "Groups")
    text = await browser.evaluate("""import('/ui/health.js').then(({ Reasons }) => {
        const list = new Reasons();
        const reasons = [...'abcdefghijkl'].map((id) => ({ code: 'lag', what: `group ${id}`, reason: 'late',
            subject: { kind: 'group', name: id } }));
        list.set({ reasons, counts: { 'lag': 30 } });
        return list.node.textContent;
    })""")
    assert "group a: late. Also affected: b, c, d, e, f, g, h, i, j and 20 more" in text


async def test_schedules_without_a_worker_link_to_their_topic(cluster, browser):
    await dashboard.show(browser, cluster, "groups", "Groups")
    link = await browser.evaluate("""import('/ui/health.js').then(({ Notices }) => {
        const list = new Notices();
        list.set([{ code: 'consumer-lag', what: 'topic flyq-schedules-t', reason: 'no worker',
            subject: { kind: 'topic', name: 'flyq-schedules-t' } }]);
        return list.node.querySelector('a').hash;
    })""")
    assert link == "#/topics/flyq-schedules-t"
