"""A child process that is killed together with its descendants, at the latest when this process exits.

Only Linux can find the descendants that have left the child's process group. See `process_guard.py`.
"""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress

_GUARD = os.path.join(os.path.dirname(os.path.abspath(__file__)), "process_guard.py")


class ProcessGroup:
    """Runs `command`, which inherits `descriptors` and the output streams. Raises `OSError`."""

    def __init__(self, command: Sequence[str], environment: Mapping[str, str], descriptors: Sequence[int]) -> None:
        self._socket, theirs = socket.socketpair()
        self._reports = b""
        arguments = [sys.executable, "-P", "-S", _GUARD, ",".join(map(str, descriptors)), *command]
        with theirs:
            try:
                self._guard = subprocess.Popen(
                    arguments, env=environment, stdin=theirs.fileno(), pass_fds=descriptors, process_group=0
                )
            except BaseException:
                self._socket.close()
                raise
        self.guard_pid = self._guard.pid

    @property
    def pid(self) -> int:
        """Blocks until the command has started."""
        while not self._reports and self._guard.returncode is None:
            self._receive(wait=True)
        return int(self._reports.split()[0]) if self._reports else self.guard_pid

    def poll(self) -> int | None:
        """Return the exit code or the negated number of the fatal signal, or None until its descendants are killed."""
        with suppress(BlockingIOError):
            while self._guard.returncode is None:
                self._receive(wait=False)
        if self._guard.returncode is None:
            return None
        return int(codes[0]) if (codes := self._reports.split()[1:]) else self._guard.returncode

    def kill(self) -> None:
        if self._guard.returncode is None:
            with suppress(OSError):
                self._socket.shutdown(socket.SHUT_WR)
            os.kill(self.guard_pid, signal.SIGCONT)  # the whole group may have been stopped

    def spare_detached(self) -> None:
        """If the command now exits by itself, let the descendants that have left its process group continue."""
        with suppress(OSError):
            self._socket.send(b"s")

    def close(self) -> None:
        """Kill what is left, and wait for it."""
        self.kill()
        while self._guard.returncode is None:
            self._receive(wait=True)

    def _receive(self, *, wait: bool) -> None:
        self._socket.setblocking(wait)
        with suppress(ConnectionError):
            if data := self._socket.recv(64):
                self._reports += data
                return
        # The guard may itself have been killed. It leads the group, whose ID cannot be reused before the `wait`.
        with suppress(ProcessLookupError, PermissionError):  # macOS reports the latter for a group of zombies
            os.killpg(self.guard_pid, signal.SIGKILL)
        self._guard.wait()
        self._socket.close()


def describe_exit(code: int) -> str:
    return f"was killed by signal {-code}" if code < 0 else f"exited with code {code}"


def reap_orphans(own: Collection[int | None]) -> None:
    """As PID 1, collect the exited processes that this one has adopted. Its `own` children are left to their owners."""
    if os.getpid() != 1:
        return
    with suppress(ChildProcessError):
        while (found := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)) and found.si_pid not in own:
            os.waitpid(found.si_pid, 0)
