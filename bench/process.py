"""Child processes and their resource usage as reported by the kernel."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import time
from collections.abc import Collection, Iterable, Iterator
from pathlib import Path
from typing import BinaryIO

_ROOT = Path(__file__).parents[1]

# Runs `flyq`, then prints its CPU time and peak memory. ru_maxrss would include the parent process's memory.
MEASURED_COMMAND = """
import atexit, runpy, time
peak = lambda: open("/proc/self/status").read().split("VmHWM:")[1].split()[0]
atexit.register(lambda: print(time.process_time(), peak(), flush=True))
runpy.run_module("flyq", run_name="__main__")
"""


def cpu_seconds(pid: int) -> float:
    """Return a process's user and system CPU time over all threads. Raises `OSError` if it does not exist."""
    return time.clock_gettime(~pid << 3 | 2)  # what clock_getcpuclockid(3) returns on Linux


class CompilerClock:
    """The CPU time of the just-in-time compiler threads of JVMs. It stays 0 for other kinds of process."""

    def __init__(self, pids: Iterable[int]) -> None:
        self._nanoseconds: dict[Path, int] = {}
        for thread in (thread for pid in pids for thread in Path(f"/proc/{pid}/task").iterdir()):
            with contextlib.suppress(OSError):  # the thread has ended
                if "CompilerThre" in (thread / "comm").read_text():
                    self._nanoseconds[thread / "schedstat"] = 0
        self._initial = self._read()

    def _read(self) -> int:
        for path in self._nanoseconds:
            with contextlib.suppress(OSError):
                self._nanoseconds[path] = int(path.read_text().split()[0])
        return sum(self._nanoseconds.values())

    def seconds(self) -> float:
        """Return the CPU time since the clock was created."""
        return (self._read() - self._initial) / 1e9


def memory_mib(pid: int, field: str = "VmRSS") -> float:
    """Return a process's current (`VmRSS`) or peak (`VmHWM`) resident memory."""
    for line in Path(f"/proc/{pid}/status").read_text().splitlines():
        if line.startswith(field + ":"):
            return int(line.split()[1]) / 1024
    raise ValueError(f"/proc/{pid}/status has no {field}")


def proportional_memory_mib(pid: int) -> float:
    """Return a process's resident memory, with each shared page divided among the processes that map it (PSS)."""
    return int(Path(f"/proc/{pid}/smaps_rollup").read_text().partition("\nPss:")[2].split()[0]) / 1024


def set_cores(pids: Iterable[int], cores: Collection[int]) -> None:
    """Restrict all threads of the processes to some cores. New threads inherit the setting."""
    for thread in (thread for pid in pids for thread in Path(f"/proc/{pid}/task").iterdir()):
        with contextlib.suppress(ProcessLookupError):  # the thread has ended
            os.sched_setaffinity(int(thread.name), cores)


@contextlib.contextmanager
def one_core_each(broker_pids: Collection[int]) -> Iterator[None]:
    """Give the brokers one core, and the processes that this thread starts another. Raises `RuntimeError`."""
    cores = os.sched_getaffinity(0)
    if len(cores) < 2:
        raise RuntimeError("separating the brokers from the clients needs two cores")
    try:
        os.sched_setaffinity(0, {min(cores)})
        set_cores(broker_pids, {max(cores)})
        yield
    finally:
        os.sched_setaffinity(0, cores)
        set_cores(broker_pids, cores)


def count_sockets(pid: int) -> int:
    return sum(path.is_socket() for path in Path(f"/proc/{pid}/fd").iterdir())


class Child:
    """A child process whose standard error goes to a log file."""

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
        log_stdout: bool = False,
        new_session: bool = False,
    ) -> Child:
        """Start a command in the repository's root.

        `log_stdout` sends standard output to the log too, so `read_line` cannot be used. With `new_session`, Ctrl-C in
        the terminal does not reach the process.
        """
        file = log.open("ab")
        process = await asyncio.create_subprocess_exec(
            *command,
            stdin=asyncio.subprocess.DEVNULL,
            stdout=file if log_stdout else asyncio.subprocess.PIPE,
            stderr=file,
            env=environment,
            cwd=_ROOT,
            start_new_session=new_session,
        )
        return cls(process, file)

    @property
    def exited(self) -> bool:
        return self._process.returncode is not None

    def log_tail(self) -> str:
        return Path(self._log.name).read_text(errors="replace")[-2000:]

    async def read_line(self, prefix: str, timeout: float) -> str:
        """Return the rest of the next output line that starts with `prefix`.

        Raises `RuntimeError`, with the end of the log, if the process exits or the timeout expires.
        """
        assert self._process.stdout is not None
        try:
            async with asyncio.timeout(timeout):
                while line := await self._process.stdout.readline():
                    text = line.decode().strip()
                    if text.startswith(prefix):
                        return text[len(prefix) :].strip()
            reason = f"exited with status {await self._process.wait()}"
        except TimeoutError:
            reason = f"was not ready within {timeout:g} s"
        await self.kill()
        raise RuntimeError(f"the process {reason}: {self.log_tail()}")

    async def wait(self) -> int:
        """Wait for the process to exit, and return its status."""
        await self._drain()
        self._log.close()
        return await self._process.wait()

    async def stop(self, timeout: float = 30.0) -> int:
        """Send SIGTERM, and SIGKILL after the timeout. Returns the exit status."""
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
        with contextlib.suppress(ProcessLookupError):
            self._process.kill()
        await self._drain()
        self._log.close()
        return await self._process.wait()

    async def _drain(self) -> None:
        """Read the remaining output, because a full pipe would keep the process from exiting."""
        if self._process.stdout is not None:
            await self._process.stdout.read()
