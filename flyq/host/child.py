"""Runs a FlyQ program as a child process and captures its output in a file."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections.abc import Mapping, Sequence

_TAIL_BYTES = 64 * 1024


class Child:
    """A process that was started here: nothing else is ever signalled. It has a session of its own, so that Ctrl-C
    reaches its parent alone, which ends it in its own order."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self._process = process

    @classmethod
    async def start(cls, command: Sequence[str], words: str, environment: Mapping[str, str]) -> Child:
        """Run `command` with this environment and nothing else of ours; its output is added to the file `words`.
        Raises `OSError`."""
        fd = os.open(words, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o640)
        try:
            process = await asyncio.create_subprocess_exec(
                *command,
                stdin=asyncio.subprocess.DEVNULL,
                stdout=fd,
                stderr=fd,
                env=dict(environment),
                start_new_session=True,
            )
        finally:
            os.close(fd)
        return cls(process)

    @property
    def pid(self) -> int:
        return self._process.pid

    async def wait(self) -> int:
        """Its exit code, once it has ended; the negative number of the signal that ended it."""
        return await self._process.wait()

    async def kill(self) -> None:
        """kill -9, and wait for the end; fine when it has ended."""
        with contextlib.suppress(ProcessLookupError):
            self._process.send_signal(signal.SIGKILL)
        await self._process.wait()


def last_lines(path: str, count: int) -> list[str]:
    """The end of a text file, at most 64 KiB of it; nothing when there is no such file."""
    try:
        with open(path, "rb") as file:
            size = file.seek(0, os.SEEK_END)
            file.seek(max(0, size - _TAIL_BYTES))
            text = file.read(_TAIL_BYTES)
    except FileNotFoundError:
        return []
    return text.decode(errors="replace").splitlines()[-count:]
