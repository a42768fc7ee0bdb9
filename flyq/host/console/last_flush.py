"""Lets a check that follows all exit handlers make the exit status 120.

An exit handler cannot set the status, and `os._exit` would skip the rest of the cleanup, such as writing the buffers of
open files. Python itself exits with 120 if it cannot flush a standard stream, and completes its cleanup.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any

FLUSH_FAILED = 120

_keeps_status = False


class _CheckingStream:
    """Stands for `sys.stderr` until the interpreter's last flush, which fails without a message."""

    closed = False

    def __init__(self, stream: Any, has_failed: Callable[[], bool]) -> None:
        self._stream = stream
        self._has_failed = has_failed

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    def flush(self) -> None:
        is_last = sys.is_finalizing()
        if is_last:
            sys.stderr = self._stream
        if self._stream is not None and not getattr(self._stream, "closed", False):
            self._stream.flush()
        if is_last and self._has_failed() and not _keeps_status:
            raise OSError("the program has failed")


def check_at_last_flush(has_failed: Callable[[], bool]) -> None:
    """Call this while the interpreter runs its exit handlers."""
    if not isinstance(sys.stderr, _CheckingStream):
        sys.stderr = _CheckingStream(sys.stderr, has_failed)


def keep_exit_status() -> None:
    """Keep the check from replacing a status that already reports a failure."""
    global _keeps_status
    _keeps_status = True
