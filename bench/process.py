"""Child processes and their resource usage as reported by the kernel."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from pathlib import Path
from typing import BinaryIO

_ROOT = Path(__file__).parents[1]
_TICK = os.sysconf("SC_CLK_TCK")


def cpu_seconds(pid: int) -> float:
    """CPU time of a process with all its threads, user and system; the kernel counts by 10 ms."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / _TICK


def memory_mib(pid: int, field: str = "VmRSS") -> float:
    """Resident memory of a process now (`VmRSS`) or at its highest (`VmHWM`)."""
    for line in Path(f"/proc/{pid}/status").read_text().splitlines():
        if line.startswith(field + ":"):
            return int(line.split()[1]) / 1024
    raise ValueError(f"/proc/{pid}/status has no {field}")


class Child:
    """A child process that says on its standard output when it is ready. Its standard error goes to `log`."""

    def __init__(self, process: asyncio.subprocess.Process, log: BinaryIO) -> None:
        self._process = process
        self._log = log
        self.pid = process.pid

    @classmethod
    async def start(
        cls,
        *command: str,
        log: Path,
        environment: dict[str, str] | None = None,
        silent: bool = False,
        apart: bool = False,
    ) -> Child:
        """Start a command. `silent`: its standard output goes to `log` too, and nobody asks for a `line`. `apart`: a
        Ctrl-C in the terminal does not reach it."""
        file = log.open("ab")
        process = await asyncio.create_subprocess_exec(
            *command,
            stdin=asyncio.subprocess.DEVNULL,
            stdout=file if silent else asyncio.subprocess.PIPE,
            stderr=file,
            env=environment,
            cwd=_ROOT,
            start_new_session=apart,
        )
        return cls(process, file)

    @property
    def ended(self) -> bool:
        """It runs no more."""
        return self._process.returncode is not None

    def log_tail(self) -> str:
        """The end of its log."""
        return Path(self._log.name).read_text(errors="replace")[-2000:]

    async def line(self, prefix: str, timeout: float) -> str:
        """The rest of the first output line that begins with `prefix`. Raises `RuntimeError` with the child's
        complaints when it ends or takes too long."""
        assert self._process.stdout is not None
        try:
            async with asyncio.timeout(timeout):
                while line := await self._process.stdout.readline():
                    text = line.decode().strip()
                    if text.startswith(prefix):
                        return text[len(prefix) :].strip()
            reason = f"ended with {await self._process.wait()}"
        except TimeoutError:
            reason = f"was not ready within {timeout:g} s"
        await self.kill()
        raise RuntimeError(f"the process {reason}: {self.log_tail()}")

    async def wait(self) -> int:
        """Until it ends by itself. Returns the exit status."""
        await self._drain()
        self._log.close()
        return await self._process.wait()

    async def stop(self, timeout: float = 30.0) -> int:
        """SIGTERM, and SIGKILL when that is not heard in time. Returns the exit status."""
        with contextlib.suppress(ProcessLookupError):
            self._process.send_signal(signal.SIGTERM)
        try:
            async with asyncio.timeout(timeout):
                await self._drain()
                return await self._process.wait()
        except TimeoutError:
            return await self.kill()
        finally:
            self._log.close()

    async def kill(self) -> int:
        """SIGKILL."""
        with contextlib.suppress(ProcessLookupError):
            self._process.kill()
        await self._drain()
        self._log.close()
        return await self._process.wait()

    async def _drain(self) -> None:
        """What it still prints must not keep it from ending."""
        if self._process.stdout is not None:
            await self._process.stdout.read()
