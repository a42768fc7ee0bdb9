"""Runs the examples of the application reference.

A `text` block directly after a Python example is its output. The JSON after a `curl` command is part of its response.
"""

from __future__ import annotations

import ast
import asyncio
import contextlib
import contextvars
import json
import re
import shlex
from collections.abc import AsyncIterator, Iterator
from datetime import datetime, timedelta
from typing import Any

import httpx
import pytest

import flyq
import flyq.sync
from flyq.testing import FlyqBroker
from tests.support.commands import ROOT
from tests.support.timeouts import HANG_SECONDS

PAGES = ["handlers", "queues", "client", "groups", "guarantees", "transactions", "validation", "indexes"]
EXAMPLE = re.compile(r"(<!-- not run: [^\n]+ -->\n\n)?```python\n(.*?)```\n(?:\n```text\n(.*?)```)?", re.DOTALL)
REQUEST = re.compile(r"^\$ curl (.+)\n((?:[{ ].*\n)+)", re.MULTILINE)
ENDLESS = re.compile(r"\.run\(|async for \w+ in (worker|consumer)\b")
IMPORTS = {"flyq": flyq, "asyncio": asyncio, "contextvars": contextvars, "datetime": datetime, "timedelta": timedelta}
TOPICS = ["orders", "orders.dlq", "invoices", "emails", "emails.dlq"]


def examples() -> Iterator[Any]:
    for page in PAGES:
        text = (ROOT / f"docs/reference/{page}.md").read_text()
        for match in EXAMPLE.finditer(text):
            if not match[1]:
                heading = re.findall(r"^##+ (.+)", text[: match.start()], re.MULTILINE)[-1]
                yield pytest.param(match[2], (match[3] or "").splitlines(), id=f"{page}: {heading}")


@contextlib.asynccontextmanager
async def names_for(code: str, broker: FlyqBroker) -> AsyncIterator[dict[str, Any]]:
    """Create the topics, records and objects that the pages' introductions describe."""
    async with contextlib.AsyncExitStack() as stack:
        client = await stack.enter_async_context(flyq.connect(broker.bootstrap_servers))
        await client.admin.create_topics({name: {"num_partitions": 1} for name in TOPICS})
        producer = await stack.enter_async_context(client.producer())
        await producer.send_many("orders", [(b"ann", b"tea"), (b"eve", b"coffee"), (b"ann", b"milk")])
        await producer.send_and_wait("emails", b"ada@example.com")
        names = {"client": client, "producer": producer}
        if re.search(r"\bconsumer\b", code) and "client.consumer(" not in code:
            consumer = client.consumer("orders", group_id="billing", auto_offset_reset="earliest")
            names["consumer"] = await stack.enter_async_context(consumer)
        if re.search(r"\bworker\b", code) and "client.worker(" not in code:
            names["worker"] = await stack.enter_async_context(client.worker("emails", group_id="senders"))
        yield IMPORTS | names


@pytest.mark.parametrize(("code", "expected"), list(examples()))
async def test_example(flyq_broker: FlyqBroker, code: str, expected: list[str]) -> None:
    printed: list[str] = []
    is_complete = asyncio.Event()

    def record_line(*values: object) -> None:
        printed.append(" ".join(map(str, values)))
        if ENDLESS.search(code) and len(printed) == len(expected):
            is_complete.set()

    async def run(names: dict[str, Any]) -> None:
        source = code.replace("localhost:7171", flyq_broker.bootstrap_servers)
        compiled = compile(source, "example", "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
        try:
            if coroutine := eval(compiled, {**names, "print": record_line}):  # noqa: S307
                await coroutine
        finally:
            is_complete.set()

    async with names_for(code, flyq_broker) as names:
        task = asyncio.create_task(run(names))
        await asyncio.wait_for(is_complete.wait(), HANG_SECONDS)
        task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await task
    assert printed == expected


def shortened(actual: Any, shown: Any) -> Any:
    """Return `actual` without the fields that `shown` omits."""
    if isinstance(actual, dict) and isinstance(shown, dict):
        return {name: shortened(value, shown[name]) for name, value in actual.items() if name in shown}
    if isinstance(actual, list) and isinstance(shown, list) and len(actual) == len(shown):
        return list(map(shortened, actual, shown))
    return actual


async def test_http_examples(flyq_broker: FlyqBroker) -> None:
    page = (ROOT / "docs/reference/http.md").read_text()
    requests = REQUEST.findall(page)
    assert len(requests) == page.count("$ curl") > 10
    async with names_for("consumer", flyq_broker) as names:
        await names["consumer"].getone()
    async with httpx.AsyncClient(base_url=f"http://{flyq_broker.bootstrap_servers}", trust_env=False) as http:
        for arguments, shown in requests:
            match shlex.split(arguments.replace("localhost:7171", "")):
                case [path]:
                    response = await http.get(path)
                case [path, "--json", body]:
                    response = await http.post(path, content=body, headers={"Content-Type": "application/json"})
                case _:
                    pytest.fail(f"unknown options: {arguments}")
            assert shortened(response.json(), json.loads(shown)) == json.loads(shown), arguments
