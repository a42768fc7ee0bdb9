"""The client's blocking steps do not wait for the application's."""

import asyncio
import re
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import flyq
from flyq.host.concurrency.own_thread import in_own_thread
from tests.support.timeouts import HANG_SECONDS


async def test_a_step_runs_although_the_default_executor_is_full():
    loop, released = asyncio.get_running_loop(), threading.Event()
    loop.set_default_executor(ThreadPoolExecutor(1))
    occupied = loop.run_in_executor(None, released.wait, HANG_SECONDS)
    await in_own_thread(released.set)
    assert await occupied


def test_the_client_does_not_use_the_default_executor():
    client = Path(flyq.__file__).parent / "client"
    users = [path for path in client.rglob("*.py") if re.search(r"to_thread\(|in_executor\(None", path.read_text())]
    assert users == []
