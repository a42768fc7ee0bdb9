"""Signal handlers that forked children do not keep, for processes that run application code.

With an inherited handler, a child would survive `terminate()`, and report the signal to the parent's event loop through
the shared wake-up descriptor. FlyQ's threads block no signals either, because even `exec` keeps a thread's mask.
"""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop


class SignalHandler:
    """Calls `callback` on a signal until `remove`, in this process only. Create and remove it in the main thread.

    With `loop`, the callback runs in that event loop. Otherwise it interrupts the main thread.
    """

    def __init__(self, number: int, callback: Callable[[], object], loop: AbstractEventLoop | None = None) -> None:
        self._number = number
        self._callback = callback
        self._loop = loop
        self._pid = os.getpid()
        _installed[number] = self
        if loop is not None:
            # This only wakes the loop. A child that C code forks keeps the descriptor, so its bytes prove no signal.
            loop.add_signal_handler(number, lambda: None)
        signal.signal(number, self)
        if loop is not None:
            signal.siginterrupt(number, False)  # as `add_signal_handler` left it

    def __call__(self, number: int, frame: FrameType | None) -> None:
        if os.getpid() != self._pid:  # forked by C code, which skips Python's hooks
            self._reset_in_child()
            signal.raise_signal(number)
        elif self._loop is None:
            self._callback()
        elif not self._loop.is_closed():
            self._loop.call_soon_threadsafe(self._callback)

    def remove(self) -> None:
        """Restore Python's default, unless another handler has replaced this one."""
        if self._is_current():
            if self._loop is not None:
                self._loop.remove_signal_handler(self._number)
            self._restore_default()
        if _installed.get(self._number) is self:
            del _installed[self._number]

    def _is_current(self) -> bool:
        return signal.getsignal(self._number) is self

    def _reset_in_child(self) -> None:
        if self._loop is not None:
            signal.set_wakeup_fd(-1)
        if self._is_current():
            self._restore_default()

    def _restore_default(self) -> None:
        signal.signal(self._number, signal.default_int_handler if self._number == signal.SIGINT else signal.SIG_DFL)


@contextmanager
def on_sigterm(stop: Callable[[], None], *, active: bool = True) -> Iterator[None]:
    """Make SIGTERM call `stop` within the block, if in the main thread and no other handler is installed."""
    in_main = threading.current_thread() is threading.main_thread()
    if not active or not in_main or signal.getsignal(signal.SIGTERM) is not signal.SIG_DFL:
        yield
        return
    try:
        SignalHandler(signal.SIGTERM, stop)
        yield
    finally:
        if isinstance(handler := signal.getsignal(signal.SIGTERM), SignalHandler):
            handler.remove()


_installed: dict[int, SignalHandler] = {}
_blocked_for_fork: dict[int, set[int]] = {}
"""By forking thread."""


def _block() -> None:
    """Delay signals until the child has reset its handlers. Python discards those that a child catches before that."""
    if numbers := set(_installed):
        _blocked_for_fork[threading.get_ident()] = numbers - signal.pthread_sigmask(signal.SIG_BLOCK, numbers)


def _unblock() -> None:
    if numbers := _blocked_for_fork.pop(threading.get_ident(), None):
        signal.pthread_sigmask(signal.SIG_UNBLOCK, numbers)


def _reset_child() -> None:
    while _installed:
        _installed.popitem()[1]._reset_in_child()
    _unblock()
    _blocked_for_fork.clear()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_block, after_in_parent=_unblock, after_in_child=_reset_child)
