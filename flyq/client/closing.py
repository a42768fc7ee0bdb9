"""How clients, producers, consumers, workers and runs close.

Closing is one task, which only its own timeouts bound. Callers merely wait for it, so their cancellation does not
shorten it. asyncio's cancellation ends the wait, as timeouts and a second Ctrl-C require. That of anyio does not,
because it repeats at every `await`, and would let the program end before any step of closing.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Coroutine, Iterable
from contextlib import AbstractContextManager, nullcontext
from contextvars import ContextVar, copy_context
from math import inf
from typing import Any, Protocol

_in_closing_task: ContextVar[bool] = ContextVar("flyq_in_closing_task", default=False)
"""Such a task must wait for the handlers, even if it has inherited the context of one."""


class Run(Protocol):
    """A call of `run`, for whose handlers a closing task waits."""

    async def stop(self, deadline: float | None) -> None:
        """Stop the run and wait for it to end. At `deadline` (event loop time), cancel the remaining handlers."""

    async def hand_over(self, closing: asyncio.Task[None]) -> bool:
        """Return whether the run waits for `closing` instead of the caller, because a handler waits for the caller."""


def start_closing(work: Coroutine[Any, Any, None], name: str) -> asyncio.Task[None]:
    """Start a closing task, which the caller must keep."""
    context = copy_context()
    context.run(_in_closing_task.set, True)
    # Not `create_task`: an eager task factory would run the work before the caller has stored the task.
    return asyncio.Task(work, loop=asyncio.get_running_loop(), name=name, context=context)


async def wait_until_closed(closing: asyncio.Task[None], runs: Iterable[Run | None] = ()) -> None:
    """Wait for a closing task and raise its error. A handler of one of `runs` would wait for itself, so it returns."""
    if closing.done():
        return
    for run in () if _in_closing_task.get() else filter(None, runs):
        if await run.hand_over(closing):
            return
    with _shield_from_anyio():
        await asyncio.wait([closing])
    if not closing.done():  # the caller's own deadline has passed, so anyio cancels this wait
        await asyncio.wait([closing])
    if not closing.cancelled():
        closing.result()


def _shield_from_anyio() -> AbstractContextManager[object]:
    """Keep anyio's cancellation out, until any deadline that is still to come.

    Catching the cancellation instead would keep a core busy, because anyio repeats it in every iteration of the loop.
    """
    anyio: Any = sys.modules.get("anyio")
    try:
        deadline = anyio.current_effective_deadline()
        scope: AbstractContextManager[object] = anyio.CancelScope(
            shield=True, deadline=inf if deadline == -inf else deadline
        )
    except AttributeError:  # anyio is not imported, or another thread is still importing it
        return nullcontext()
    return scope
