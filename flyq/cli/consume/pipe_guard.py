"""Keeps `flyq consume -g` from committing records that it wrote into a pipe whose reader fails at startup."""

from __future__ import annotations

import asyncio
import sys

from flyq.cli.common.file_errors import STANDARD_OUTPUT, naming_file
from flyq.cli.common.output import note
from flyq.host.console import pipes

_READER_START_SECONDS = 15.0
"""Longer than `flyq produce` takes to give up on connecting. Some programs read a pipe only after its writer exits."""
_POLL_SECONDS = 0.01
_WARNING = (
    "flyq: warning: with -g, records are committed once they are in the pipe, even if its reader then fails; see "
    "--no-commit, flyq worker and flyq dead-letters replay"
)


class PipeGuard:
    """Writes to standard output. It has no other effect unless the command `commits` and the output is a pipe."""

    def __init__(self, *, commits: bool) -> None:
        self._active = commits and pipes.is_pipe(sys.stdout)
        self._has_written = False
        if self._active:
            note(_WARNING)

    async def write(self, data: bytes) -> None:
        """Return when the records in `data` may be committed. Raises `BrokenPipeError`."""
        try:
            with naming_file(STANDARD_OUTPUT):
                sys.stdout.buffer.write(data)
                sys.stdout.buffer.flush()
        except BrokenPipeError:
            if self._active and self._has_written:
                note("flyq: warning: the pipe was closed; its reader may not have processed all committed records")
            raise
        if self._active and data and not self._has_written:
            await _wait_for_reader(len(data))
            self._has_written = True


async def _wait_for_reader(written: int) -> None:
    loop = asyncio.get_running_loop()
    deadline = loop.time() + _READER_START_SECONDS
    while True:
        closed = pipes.reader_has_closed(sys.stdout)  # checked first, because the reader may read and then exit
        if pipes.unread_bytes(sys.stdout) < written:
            return
        if closed:
            note("flyq: warning: the pipe was closed before it was read, so its records were not committed")
            raise BrokenPipeError
        if loop.time() > deadline:
            return
        await asyncio.sleep(_POLL_SECONDS)
