"""Applications that keep running while their address is switched to another cluster.

Each sends the lines of its input, and prints `acknowledged VALUE` or `error TEXT`. Its consumers print
`assigned VALUE` and `member VALUE`; the first has no group membership.
"""

from __future__ import annotations

import asyncio
import contextlib
import sys
from collections import defaultdict
from pathlib import Path

from tests.support.kafka.readers import java_program


def librdkafka_application() -> list[str]:
    return [sys.executable, "-P", str(Path(__file__).parents[2] / "kafka_compat/python/failover.py")]


def java_application() -> list[str]:
    return java_program("Failover")


class Application:
    """A running application. `events` has the values that it has printed, by their first word."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self._process = process
        self.events: dict[str, list[str]] = defaultdict(list)

    def send(self, values: list[str]) -> None:
        self._process.stdin.write("".join(f"{value}\n" for value in values).encode())

    async def collect(self) -> None:
        async for line in self._process.stdout:
            event, _, value = line.decode().strip().partition(" ")
            self.events[event].append(value)


@contextlib.asynccontextmanager
async def application(*command: str):
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(*command, stdin=pipe, stdout=pipe)
    running = Application(process)
    collector = asyncio.create_task(running.collect())
    try:
        yield running
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await collector
        await process.communicate()
