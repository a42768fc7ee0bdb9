"""Makes the exit status nonzero after records have failed in the flush at exit.

An exit handler cannot set the status, and `os._exit` would skip the rest of the cleanup, such as writing the buffers of
open files. Python itself exits with 120 if it cannot flush a standard stream, and completes its cleanup.
"""

from __future__ import annotations

import sys
from typing import Any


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
    sys.stderr = _FailingOnce(sys.stderr)
