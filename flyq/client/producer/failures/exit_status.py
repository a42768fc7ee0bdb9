"""Makes a process exit with 120 if a record is undelivered, or its failure has reached no caller."""

from __future__ import annotations

import atexit
import os
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from flyq.client.interruptions import has_program_failed
from flyq.client.producer.failures.registry import process_producers
from flyq.host.console.child_exit import at_child_exit
from flyq.host.console.last_flush import FLUSH_FAILED, check_at_last_flush
from flyq.host.console.standard_streams import flush_standard_streams, write_to_standard_error
from flyq.model.errors import DeliveryFailed

_watched_processes: set[int] = set()
_before_child_exit: set[Callable[[], None]] = set()
_has_uncaught_failure = False


def watch_exit(close_clients: Callable[[], None] | None = None) -> None:
    """Check for lost records when this process exits. A child that skips exit handlers calls `close_clients` first."""
    if close_clients is not None:
        _before_child_exit.add(close_clients)
    if _is_exiting():
        check_at_last_flush(_has_lost_records)
    if os.getpid() not in _watched_processes:
        _watched_processes.add(os.getpid())
        atexit.register(check_at_last_flush, _has_lost_records)
        at_child_exit(_end_child)


def report_losses() -> bool:
    """Print the lost records, and return whether there are any. `logging` may have shut down."""
    losses = process_producers().losses()
    for loss in losses:
        write_to_standard_error(f"flyq: {loss}")
    return bool(losses)


def _end_child() -> None:
    """The child calls `os._exit` next, with a status that is already decided."""
    for close_clients in _before_child_exit:
        close_clients()
    if report_losses():
        flush_standard_streams()
        os._exit(FLUSH_FAILED)


def _has_lost_records() -> bool:
    """An uncaught exception keeps its own status."""
    return (report_losses() or _has_uncaught_failure) and not has_program_failed()


def _is_exiting() -> bool:
    return not threading.main_thread().is_alive()


@contextmanager
def failing_exit_if_uncaught() -> Iterator[None]:
    """Enclose a call that an exit handler may make. Python only prints the exception of such a handler."""
    try:
        yield
    except DeliveryFailed:
        if _is_exiting() and getattr(sys.unraisablehook, "func", None) is not _on_unraisable:
            sys.unraisablehook = partial(_on_unraisable, sys.unraisablehook)
        raise


def _on_unraisable(previous_hook: Callable[[Any], object], unraisable: Any) -> None:
    global _has_uncaught_failure
    _has_uncaught_failure |= isinstance(unraisable.exc_value, DeliveryFailed)
    previous_hook(unraisable)
