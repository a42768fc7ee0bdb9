"""Lets an `OutputGate` wait for the delivery callbacks of `flyq.sync`, which may be about to read a failure."""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import Callable
from typing import Protocol

from flyq.host.clock import boot_time

_RECHECK_SECONDS = 0.01
_BLOCKED_SECONDS = 30.0
"""A callback that takes longer may be waiting for the thread that commits."""
_CALLING_SECONDS = 1.0
"""The same for a callback that waits in a call of the client, which may be the commit itself."""


class CallbackThread(Protocol):
    """Runs functions in the order of their submission."""

    @property
    def completed(self) -> int: ...

    @property
    def waits_for_client(self) -> bool: ...

    def submit(self, function: Callable[[], object], *, is_callback: bool) -> None: ...


by_process: dict[int, CallbackThread] = {}


async def wait_for_callbacks(is_needed: Callable[[], bool]) -> None:
    """Wait for the callbacks queued so far, while `is_needed` returns true and they make progress."""
    if (thread := by_process.get(os.getpid())) is None:
        return
    reached = threading.Event()
    thread.submit(reached.set, is_callback=False)
    completed = thread.completed
    progress_at = outside_client_at = boot_time()
    while not reached.is_set() and is_needed():
        now = boot_time()
        if thread.completed != completed:
            completed = thread.completed
            progress_at = outside_client_at = now
        elif not thread.waits_for_client:
            outside_client_at = now
        if now - progress_at > _BLOCKED_SECONDS or now - outside_client_at > _CALLING_SECONDS:
            return
        await asyncio.sleep(_RECHECK_SECONDS)
