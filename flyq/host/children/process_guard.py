"""The program between a `ProcessGroup` and its command. It kills the command's descendants when either of them ends.

A thread of the command could not do that after a crash, or while a handler holds the GIL. To stay small, this program
runs as a script and imports only the standard library.

Its arguments are the descriptors that the command inherits, and the command. Its standard input is a socket, to which
it writes a line with the command's PID, and one with its exit code. The end of that input kills the command. Any byte
before that spares the descendants outside the process group, provided that the command exits by itself.
"""

import os
import select
import signal
import sys

_PR_SET_CHILD_SUBREAPER = 36
_RESCAN_SECONDS = 0.1


class _Guard:
    def __init__(self, command: list[str]) -> None:
        # Signals to the group or to the whole service are meant for the command.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        self._exits, wake_up = os.pipe()
        os.set_blocking(wake_up, False)
        signal.set_wakeup_fd(wake_up, warn_on_full_buffer=False)
        signal.signal(signal.SIGCHLD, lambda *_: None)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGCHLD])
        self._adopts_orphans = _become_subreaper()
        no_input = (os.POSIX_SPAWN_OPEN, 0, os.devnull, os.O_RDWR, 0)
        self._pid = os.posix_spawn(command[0], command, os.environ, file_actions=[no_input], setsigmask=mask)
        self._has_exited = False
        _report(self._pid)

    def run(self) -> None:
        spares_others = False
        while self._reap() and not self._has_exited:
            if self._wait([0], None) and not (spares_others := bool(_read_input())):
                break
        if not self._has_exited:
            os.kill(self._pid, signal.SIGKILL)
        elif spares_others or (self._wait([0], 0) and _read_input()):
            return
        # Each killed process leaves its own children to this one.
        while self._reap() and ((self._adopts_orphans and self._kill_children()) or not self._has_exited):
            self._wait([], _RESCAN_SECONDS)

    def _wait(self, others: list[int], seconds: float | None) -> bool:
        """Wait until a child exits or one of `others` is readable. Return whether it is."""
        readable = select.select([self._exits, *others], [], [], seconds)[0]
        if self._exits in readable:
            os.read(self._exits, 4096)
        return any(each in readable for each in others)

    def _reap(self) -> bool:
        """Collect the children that have exited. Return whether any is left."""
        try:
            while (found := os.waitpid(-1, os.WNOHANG))[0]:
                if found[0] == self._pid and not self._has_exited:
                    self._has_exited = True
                    _report(os.waitstatus_to_exitcode(found[1]))
        except ChildProcessError:
            return False
        return True

    def _kill_children(self) -> bool:
        """Return whether any child could be signalled. A child's PID cannot be reused before `_reap` collects it."""
        has_signalled = False
        for pid in _all_pids():
            try:
                os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)  # fails unless it is a child
                os.kill(pid, signal.SIGKILL)
            except (ChildProcessError, PermissionError):
                continue
            has_signalled = True
        return has_signalled


def _become_subreaper() -> bool:
    """On Linux, become the parent of each descendant whose own parent exits."""
    try:
        import ctypes

        return bool(ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, *map(ctypes.c_ulong, (1, 0, 0, 0))) == 0)
    except (ImportError, OSError, AttributeError):
        return False


def _all_pids() -> list[int]:
    try:
        return [int(name) for name in os.listdir("/proc") if name.isdigit()]
    except OSError:
        return []


def _read_input() -> bytes:
    try:
        return os.read(0, 1)
    except ConnectionError:
        return b""


def _report(number: int) -> None:
    try:  # noqa: SIM105 - contextlib would slow the start
        os.write(0, b"%d\n" % number)
    except ConnectionError:
        pass


def main(descriptors: str, *command: str) -> None:
    guard = _Guard(list(command))
    try:
        for descriptor in descriptors.split(","):
            os.close(int(descriptor))
        guard.run()
    finally:
        os.killpg(os.getpid(), signal.SIGKILL)


if __name__ == "__main__":
    main(*sys.argv[1:])
