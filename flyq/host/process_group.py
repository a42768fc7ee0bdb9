"""A child process that is killed together with its descendants, at the latest when this process exits."""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress

# A thread of the child could not do this while a handler holds the GIL.
_WATCHDOG = "trap '' TERM INT HUP; read end; kill -9 0"


class ProcessGroup:
    """Runs `command`, which inherits `descriptors` and the output streams. Raises `OSError`."""

    def __init__(self, command: Sequence[str], environment: Mapping[str, str], descriptors: Sequence[int]) -> None:
        # The watchdog leads the group and is reaped last, so the group's ID cannot be reused before `kill`.
        self._watchdog = subprocess.Popen(["/bin/sh", "-c", _WATCHDOG], stdin=subprocess.PIPE, process_group=0)
        try:
            self._process = subprocess.Popen(
                command,
                env=environment,
                stdin=subprocess.DEVNULL,
                pass_fds=descriptors,
                process_group=self._watchdog.pid,
            )
        except BaseException:
            self._watchdog.communicate()
            raise
        self.pid = self._process.pid
        self.pids = self.pid, self._watchdog.pid

    def poll(self) -> int | None:
        """Return the exit code or the negated number of the fatal signal, or None while the process runs."""
        return self._process.poll()

    def kill(self) -> None:
        if self._watchdog.returncode is None:
            with suppress(ProcessLookupError, PermissionError):  # macOS reports the latter for a group of zombies
                os.killpg(self._watchdog.pid, signal.SIGKILL)
        self._process.kill()  # it may have left its group

    def close(self) -> None:
        """Kill what is left of the group."""
        self.kill()
        self._watchdog.communicate()


def describe_exit(code: int) -> str:
    return f"was killed by signal {-code}" if code < 0 else f"exited with code {code}"


def reap_orphans(own: Collection[int | None]) -> None:
    """As PID 1, collect the exited processes that this one has adopted. Its `own` children are left to their owners."""
    if os.getpid() != 1:
        return
    with suppress(ChildProcessError):
        while (found := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)) and found.si_pid not in own:
            os.waitpid(found.si_pid, 0)
