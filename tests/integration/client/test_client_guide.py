"""Runs the asyncio examples of docs/guides/client.md."""

import ast
import asyncio
import re

import flyq
from tests.support.commands import ROOT
from tests.support.waiting import until

GUIDE = (ROOT / "docs/guides/client.md").read_text()


def example(heading):
    return re.search(rf"(?s)# {heading}\n.*?```python\n(.*?)```", GUIDE)[1]


def start(source, **names):
    code = compile(source, "client.md", "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
    return asyncio.create_task(eval(code, {"flyq": flyq, **names}))  # noqa: S307


async def test_connecting_producing_and_consuming(flyq_broker):
    await flyq_broker.aio.create_topic("orders")
    printed = []
    await start(example("Connecting").replace("localhost:7171", flyq_broker.bootstrap_servers), print=printed.append)
    assert "orders" in str(printed.pop())

    async with flyq.connect(flyq_broker.bootstrap_servers) as client:
        await start(example("Producing"), client=client)
        consuming = start(example("Consuming").replace("=2000", "=20"), client=client, print=printed.extend)
        await until(lambda: len(printed) == 3 or consuming.done())
        consuming.cancel()
        await asyncio.wait([consuming])
    assert printed == [b"tea", b"jam", b"cake"]


async def test_administration(flyq_broker):
    printed = []
    async with flyq.connect(flyq_broker.bootstrap_servers) as client:
        await start(example("Administration"), client=client, print=printed.append)
        assert "refunds" in str(printed)
        assert "refunds" not in str(await client.admin.list_topics())
