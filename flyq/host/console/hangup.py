"""SIGHUP and the controlling terminal. A process gets that signal on request, and also when its terminal closes."""

from __future__ import annotations

import atexit
import errno
import functools
import os
import signal
from collections.abc import Callable

from flyq.host.console.signals import SignalHandler

_OUTPUT_DESCRIPTORS = (1, 2)


class Hangups:
    """Records SIGHUP for the rest of the process's life. Get it from `catch_hangups`."""

    def __init__(self) -> None:
        self.was_ignored = signal.getsignal(signal.SIGHUP) is signal.SIG_IGN
        """Whether the process was started as by `nohup`, to outlive its terminal."""
        self.had_terminal = has_terminal()
        self.is_pending = False
        """Set by each signal. The code that acts on it clears it."""
        self.listener: Callable[[], object] | None = None
        """Called by each signal. It interrupts the main thread."""
        self._terminal_outputs = list(filter(os.isatty, _OUTPUT_DESCRIPTORS))
        SignalHandler(signal.SIGHUP, self._on_signal)
        signal.siginterrupt(signal.SIGHUP, False)
        atexit.register(self._at_exit)

    def discard_closed_output(self) -> None:
        """Send standard output and error to the null device if their terminal has closed, so that writes succeed."""
        for descriptor in self._terminal_outputs:
            if not os.isatty(descriptor):
                null = os.open(os.devnull, os.O_WRONLY)
                os.dup2(null, descriptor)
                os.close(null)

    def _on_signal(self) -> None:
        self.is_pending = True
        if self.listener is not None:
            self.listener()

    def _at_exit(self) -> None:
        """Protect the exit code: Python is about to restore the signal's default action, and to flush the output."""
        signal.signal(signal.SIGHUP, signal.SIG_IGN)
        self.discard_closed_output()


@functools.cache
def catch_hangups() -> Hangups:
    """Keep SIGHUP from killing this process from now on. The first call must be in the main thread."""
    return Hangups()


def treat_hangup_as_sigterm() -> None:
    """If SIGHUP would kill this process, turn the first one into SIGTERM. A closing terminal can send two."""
    if not _hangup_kills():
        return
    is_first = True

    def on_signal() -> None:
        nonlocal is_first
        if is_first:
            is_first = False
            signal.raise_signal(signal.SIGTERM)

    SignalHandler(signal.SIGHUP, on_signal)


def before_fatal_hangup(callback: Callable[[], object]) -> None:
    """If SIGHUP would kill this process, let it call `callback` first."""
    if not _hangup_kills():
        return

    def on_signal() -> None:
        try:
            callback()
        finally:
            signal.signal(signal.SIGHUP, signal.SIG_DFL)
            signal.raise_signal(signal.SIGHUP)

    SignalHandler(signal.SIGHUP, on_signal)


def _hangup_kills() -> bool:
    return signal.getsignal(signal.SIGHUP) is signal.SIG_DFL and os.getpid() != 1  # PID 1 has no default actions


def has_terminal() -> bool:
    """Return whether the process has a controlling terminal. It loses that when the terminal or its shell ends."""
    try:
        os.close(os.open(os.ctermid(), os.O_RDONLY | os.O_NONBLOCK))
    except OSError as error:
        return error.errno not in (errno.ENXIO, errno.EIO, errno.ENOENT)  # not, for example, a lack of descriptors
    return True
