"""The input and output of the asyncio applications."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable, Callable


async def produce_input(send: Callable[..., Awaitable[Awaitable[object]]], topic: str) -> None:
    """Send each number on standard input, without waiting for the earlier ones, and report its acknowledgement."""

    async def report(delivery: Awaitable[object], number: int) -> None:
        await delivery
        print("acknowledged", number, flush=True)

    lines = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)
    async with asyncio.TaskGroup() as reports:
        async for line in lines:
            number = int(line)
            reports.create_task(report(await send(topic, b"%d" % number, partition=number % 3), number))
