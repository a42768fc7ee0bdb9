"""A forked program whose standard input and output are asyncio streams."""

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from multiprocessing.connection import Connection
from typing import NamedTuple

from tests.support.clusters.warm_process import WarmProcess


class PipedProcess(NamedTuple):
    stdin: asyncio.WriteTransport
    stdout: asyncio.StreamReader
    wait: Callable[[], Awaitable[int]]


@contextlib.asynccontextmanager
async def piped(fork: Callable[..., WarmProcess]) -> AsyncIterator[PipedProcess]:
    """Call `fork(source=, output=)` with new pipes, and kill the process on exit if it still runs."""
    loop, stdout = asyncio.get_running_loop(), asyncio.StreamReader()
    (their_input, our_output), (our_input, their_output) = os.pipe(), os.pipe()
    writer, _ = await loop.connect_write_pipe(asyncio.Protocol, os.fdopen(our_output, "wb", 0))
    reader, _ = await loop.connect_read_pipe(
        lambda: asyncio.StreamReaderProtocol(stdout), os.fdopen(our_input, "rb", 0)
    )
    with contextlib.closing(writer), contextlib.closing(reader):
        with Connection(their_input) as source, Connection(their_output) as output:
            process = fork(source=source, output=output)
        try:
            yield PipedProcess(writer, stdout, process.wait)
        finally:
            with contextlib.suppress(ProcessLookupError):
                process.kill()
            await process.wait()
            await stdout.read()
