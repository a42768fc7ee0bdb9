"""Makes the exit status nonzero if failed records have reached no caller that could handle them.

An exit handler cannot set the status, and `os._exit` would skip the rest of the cleanup, such as writing the buffers of
open files. Python itself exits with 120 if it cannot flush a standard stream, and completes its cleanup.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from flyq.model.errors import DeliveryFailed


class _FailingOnce:
    """Stands for `sys.stderr` until the interpreter's last flush, which fails without a message."""

    closed = False

    def __init__(self, stream: Any) -> None:
        self._stream = stream

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    def flush(self) -> None:
        is_last = sys.is_finalizing()
        if is_last:
            sys.stderr = self._stream
        if self._stream is not None:
            self._stream.flush()
        if is_last:
            raise OSError("records have failed")


def fail_at_exit() -> None:
    """Make the interpreter, which is already running its exit handlers, exit with 120."""
    if not isinstance(sys.stderr, _FailingOnce):
        sys.stderr = _FailingOnce(sys.stderr)


@contextmanager
def failing_exit_if_uncaught() -> Iterator[None]:
    """Enclose a call that an exit handler may make. Python only prints the exception of such a handler."""
    try:
        yield
    except DeliveryFailed:
        is_exiting = not threading.main_thread().is_alive()
        if is_exiting and getattr(sys.unraisablehook, "func", None) is not _on_unraisable:
            sys.unraisablehook = partial(_on_unraisable, sys.unraisablehook)
        raise


def _on_unraisable(previous_hook: Callable[[Any], object], unraisable: Any) -> None:
    if isinstance(unraisable.exc_value, DeliveryFailed):
        fail_at_exit()
    previous_hook(unraisable)
