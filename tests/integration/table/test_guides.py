"""Runs the guides' tables, and their recipes for urgent jobs, event streams and webhooks."""

import asyncio
import json
import re
import subprocess
import sys
import textwrap
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import httpx
import pytest
import sqlalchemy as sa

import flyq
from flyq.outbox import publish_pending
from flyq.outbox.sqlalchemy import SqlAlchemyStore, add_tables
from tests.support.commands import ROOT, START_SECONDS, environment
from tests.support.waiting import until

pytestmark = pytest.mark.slow

COMPACT = {"cleanup.policy": "compact"}
CALL_VIEW = """
from django.conf import settings
settings.configure()
print(price(None, "tea").content.decode())
"""


def blocks(page, heading):
    section = (ROOT / "docs/guides" / page).read_text().split(f"## {heading}\n")[1].split("\n## ")[0]
    return re.findall(r"(?s)```python\n(.*?)```", section)


async def run(source, **names):
    exec("async def example():\n" + textwrap.indent(source, "    "), scope := {"flyq": flyq, **names})
    await scope["example"]()


async def test_the_compaction_guide(client, capsys):
    [source], producer = blocks("compaction.md", "Keep a table in memory"), client.producer()
    await client.admin.create_topics({"profiles": {"configs": COMPACT}})
    await producer.send_and_wait("profiles", b"Oslo", key=b"ann")
    await run(source, client=client, producer=producer)
    assert capsys.readouterr().out.splitlines() == re.findall(r"  # (.*)", source)


async def test_prices_in_fastapi_and_django(flyq_broker, monkeypatch):
    fastapi, django = blocks("services.md", "Look up flags and prices")
    await flyq_broker.aio.create_topic("prices", configs=COMPACT)
    await flyq_broker.aio.send("prices", b"12", key=b"tea")
    monkeypatch.setenv("FLYQ_BOOTSTRAP_SERVERS", flyq_broker.bootstrap_servers)
    exec(fastapi, service := {})
    app = service["app"]
    async with app.router.lifespan_context(app), httpx.AsyncClient(transport=httpx.ASGITransport(app)) as http:
        assert (await http.get("http://service/prices/tea")).json() == 12
    env, command = environment(FLYQ_BOOTSTRAP_SERVERS=flyq_broker.bootstrap_servers), [sys.executable, "-c"]
    result = await asyncio.to_thread(
        subprocess.run, [*command, django + CALL_VIEW], env=env, capture_output=True, timeout=START_SECONDS
    )
    assert (result.stdout, result.stderr) == (b'{"price": 12}\n', b"")


async def test_urgent_jobs_pass_a_backlog(client):
    [source], producer, handled = blocks("queues.md", "Urgent jobs"), client.producer(), []
    await client.admin.create_topics(["emails", "emails.urgent", "emails.dlq"])
    await producer.send_many("emails", [b"bulk"] * 5000)
    await producer.flush()
    may_finish = asyncio.Event()

    async def send_email(record):
        handled.append(record.value)
        await may_finish.wait()

    running = asyncio.create_task(run(source, client=client, send_email=send_email))
    await until(lambda: len(handled) == 64)
    await producer.send_and_wait("emails.urgent", b"urgent")
    may_finish.set()
    await until(lambda: b"urgent" in handled)
    running.cancel()
    await asyncio.wait([running])
    assert handled.index(b"urgent") < 1000


async def test_an_event_stream_resumes_without_gaps_or_repeats(client):
    exec(blocks("services.md", "Resume a browser's event stream")[0], service := {})
    await client.admin.create_topics({"order-events": {"num_partitions": 3, "configs": {"index.secondary": "key"}}})
    request, producer = SimpleNamespace(app=SimpleNamespace(state=SimpleNamespace(client=client))), client.producer()

    async def send(*values):
        for value in values:
            await producer.send_many("order-events", [(b"7", value), (b"8", b"another order")])
        await producer.flush()

    async def receive(stream, count):
        events = [re.fullmatch(r"id: (.*)\ndata: (.*)\n\n", await anext(stream)) for _ in range(count)]
        return [json.loads(event[2]) for event in events], events[-1][1]

    await send(b"placed", b"paid\n\nin full", b"packed")
    first = (await service["stream"]("7", request, "{}")).body_iterator
    values, last_event_id = await receive(first, 2)
    assert values == ["placed", "paid\n\nin full"]
    await first.aclose()
    await send(b"shipped")
    second = (await service["stream"]("7", request, last_event_id)).body_iterator
    assert (await receive(second, 2))[0] == ["packed", "shipped"]
    await send(b"delivered")
    assert (await receive(second, 1))[0] == ["delivered"]
    await second.aclose()


def test_a_repeated_webhook_is_published_once(flyq_broker, tmp_path):
    exec(blocks("services.md", "Publish a repeated webhook once")[0], service := {})
    engine = sa.create_engine(f"sqlite:///{tmp_path}/shop.db", connect_args={"timeout": START_SECONDS})
    sa.event.listen(engine, "connect", lambda connection, _: connection.execute("PRAGMA synchronous=OFF"))
    add_tables(metadata := service["received"].metadata)
    metadata.create_all(engine)
    flyq_broker.create_topic("payments")
    ids = [f"event-{number:03}" for number in range(100)]
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda event_id: service["receive"](engine, event_id, b"{}"), sorted(ids * 3)))
    with flyq.sync.connect(flyq_broker.bootstrap_servers) as client:
        publish_pending(client, SqlAlchemyStore(engine))
    engine.dispose()
    assert sorted(record.key.decode() for record in flyq_broker.read_records("payments")) == ids
