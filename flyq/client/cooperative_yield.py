"""A pause in which the event loop gets its turn, for calls that never wait otherwise.

It comes when a call has done its work: before that, others would overtake it. But a call that ends as cancelled must
not have done anything. So a cancellation that comes in this very moment ends the task's next wait instead of the call.
"""

from __future__ import annotations

import asyncio
from typing import Any


class CooperativeYield:
    """One producer's. `owed` are tasks whose cancellation is put off: they `pay` before they do anything else."""

    def __init__(self) -> None:
        self.owed: set[asyncio.Task[Any]] = set()

    async def take(self) -> None:
        """Let the loop run once. Never ends as cancelled."""
        try:
            await asyncio.sleep(0)
        except asyncio.CancelledError as error:
            task = asyncio.current_task()
            assert task is not None
            self.owed.add(task)
            asyncio.get_running_loop().call_soon(self._cancel, task, error.args)

    async def pay(self) -> None:
        """At the start of a call: be cancelled now if that is owed."""
        if asyncio.current_task() in self.owed:
            await asyncio.sleep(0)

    def _cancel(self, task: asyncio.Task[Any], message: tuple[Any, ...]) -> None:
        """The task waits for something else, or has ended. Whoever cancelled it may have taken that back, as
        `asyncio.timeout` does at the end of its block."""
        self.owed.discard(task)
        if task.cancelling():
            task.uncancel()  # it is the same cancellation, not another one
            task.cancel(*message)
