"""A real broker in a loop and thread of its own, and programs that use it."""

from __future__ import annotations

import asyncio
import re
import subprocess
import sys
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager
from pathlib import Path
from typing import Any

import pytest

from flyq import sync
from flyq.app.broker import Broker
from flyq.app.config import BrokerConfig, BrokerSection, ListenSection
from flyq.protocol import apis
from tests.support.commands import environment
from tests.support.fake_broker import HANG, FakeBroker
from tests.support.timeouts import LONG_MS


@contextmanager
def in_thread(server: Callable[[], AbstractAsyncContextManager[Any]]) -> Iterator[Any]:
    """What `server()` enters, in a loop and thread of its own."""
    loop = asyncio.new_event_loop()
    ready, stop = threading.Event(), asyncio.Event()
    found: list[Any] = []

    async def serve() -> None:
        async with server() as running:
            found.append(running)
            ready.set()
            await stop.wait()

    def work() -> None:
        asyncio.set_event_loop(loop)
        try:
            loop.run_until_complete(serve())
            loop.run_until_complete(loop.shutdown_default_executor())
        finally:
            ready.set()
            loop.close()

    thread = threading.Thread(target=work, name="broker")
    thread.start()
    try:
        assert ready.wait(30)
        yield found[0]
    finally:
        loop.call_soon_threadsafe(stop.set)
        thread.join(30)
        assert not thread.is_alive()


@pytest.fixture(scope="session")
def address(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Of a broker that runs in this process."""
    section = BrokerSection(data_dir=str(tmp_path_factory.mktemp("data")))
    config = BrokerConfig(broker=section, listen=ListenSection(port=0))
    with in_thread(lambda: Broker(config)) as broker:
        yield broker.address


@pytest.fixture
def silent() -> Iterator[sync.Client]:
    """A client of a broker that knows the topic `t` and answers neither produce requests nor fetches."""

    @asynccontextmanager
    async def serve() -> AsyncIterator[FakeBroker]:
        async with FakeBroker() as broker:
            broker.add_topic("t")
            broker.always[apis.PRODUCE.name] = broker.always[apis.FETCH.name] = HANG
            yield broker

    with (
        in_thread(serve) as broker,
        sync.connect(broker.address, close_timeout_ms=300, request_timeout_ms=LONG_MS) as connected,
    ):
        yield connected


@pytest.fixture
def client(address: str) -> Iterator[sync.Client]:
    with sync.connect(address, retry_backoff_ms=5, close_timeout_ms=2000) as connected:
        yield connected


@pytest.fixture
def topic(client: sync.Client, request: pytest.FixtureRequest) -> str:
    """A new topic of one partition."""
    name = re.sub(r"[^a-z0-9]+", "-", request.node.name.lower())
    client.admin.create_topics([name])
    return name


Program = Callable[..., "subprocess.Popen[str]"]


@pytest.fixture
def program(address: str, tmp_path: Path) -> Iterator[Program]:
    """Start a Python program; it finds `flyq`, `address` and `argv` (strings given)."""
    running: list[subprocess.Popen[str]] = []

    def start(text: str, *arguments: str) -> subprocess.Popen[str]:
        path = tmp_path / f"program{len(running)}.py"
        path.write_text(f"import flyq, sys\naddress, *argv = sys.argv[1:]\n{text}")
        process = subprocess.Popen(
            [sys.executable, "-X", "faulthandler", str(path), address, *arguments],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            env=environment(),
        )
        running.append(process)
        return process

    yield start
    for process in running:
        if process.poll() is None:
            process.kill()
        process.communicate(timeout=30)
