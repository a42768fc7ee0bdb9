"""Event loop support: cooperative yielding, and detecting use from the wrong loop, which would hang or lose records."""

from __future__ import annotations

import asyncio
import os
import threading
import weakref
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import Any

from flyq.model.errors import UsageError

_ADVICE = "create a client for each event loop and process, or use flyq.sync from threads"
_CHECKS_PER_BURST = 32
"""The number of `LoopOwner.check` calls after which `verified` is set, so that callers can skip further checks. The
flag is not set sooner because clearing it takes an event loop callback, which costs more than a few checks."""

caller_yields_soon: ContextVar[Callable[[], bool]] = ContextVar("flyq_caller_yields_soon", default=lambda: False)
"""Says whether a cooperative yield is unnecessary. In a handler, one would cost the next records a task each."""


def check_loop(owner: asyncio.AbstractEventLoop) -> None:
    """Raise `UsageError` if the caller runs in an event loop other than `owner`."""
    running = asyncio._get_running_loop()
    if running is not owner and running is not None:
        raise UsageError(f"this client was started in another event loop; {_ADVICE}")


class LoopOwner:
    """The loop and thread that an object belongs to.

    Code that runs for every record may skip `check` while `verified` is set. The flag is cleared in the next loop
    iteration. A call from another thread during that time is not detected.
    """

    def __init__(self) -> None:
        self.thread: int | None = threading.get_ident()
        self.verified = False
        self._checks = 0
        self._pid = os.getpid()
        self._loop = asyncio.get_running_loop()
        _owners.add(self)

    def check(self) -> None:
        """Raise `UsageError` unless the caller runs in the owning loop, or that loop is stopped but can run again."""
        if self._pid != os.getpid():  # C code forks without running `_after_fork`
            self.thread = None
        if threading.get_ident() == self.thread and self._loop.is_running():
            self._checks += 1
            if self._checks == _CHECKS_PER_BURST:
                self.verify()
            return
        check_loop(self._loop)
        # `thread` is None in a forked child. Using the client there would reuse the parent's producer sequence numbers.
        if self.thread is None:
            raise UsageError(f"this client was started in another process; {_ADVICE}")
        if asyncio._get_running_loop() is self._loop:
            self.thread = threading.get_ident()
        elif self._loop.is_closed():
            raise UsageError(f"this client's event loop is closed; {_ADVICE}")
        elif self._loop.is_running():
            raise UsageError(f"this client's event loop belongs to another thread; {_ADVICE}")

    def verify(self) -> None:
        """Set `verified`. The caller must be running in the loop."""
        if not self.verified:
            self.verified = True
            self._loop.call_soon(self._expire)

    def _expire(self) -> None:
        self.verified = False
        self._checks = 0


_owners: weakref.WeakSet[LoopOwner] = weakref.WeakSet()


def _after_fork() -> None:
    for owner in _owners:
        owner.thread = None
        owner.verified = False


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)


class CooperativeYield:
    """Yields to the event loop from calls that would otherwise never suspend.

    A call such as `Producer.send` yields after its work is done, so that later calls cannot overtake it. Once the work
    is done, the call must not raise `CancelledError`, which would tell the caller that the call had no effect. A
    cancellation during the yield is therefore deferred to the task's next await. `deferred` holds the tasks with such a
    cancellation.
    """

    def __init__(self) -> None:
        self.deferred: set[asyncio.Task[Any]] = set()

    async def yield_once(self) -> None:
        """Yield to the event loop once, deferring any cancellation."""
        await self.wait(asyncio.sleep(0))

    async def wait(self, pause: Awaitable[None]) -> None:
        """Await a pause. A cancellation ends it, and is deferred."""
        try:
            await pause
        except asyncio.CancelledError as error:
            task = asyncio.current_task()
            assert task is not None
            self.deferred.add(task)
            asyncio.get_running_loop().call_soon(self._cancel, task, error.args)

    async def deliver_cancellation(self) -> None:
        """Deliver the current task's deferred cancellation, if any."""
        if asyncio.current_task() in self.deferred:
            await asyncio.sleep(0)

    def _cancel(self, task: asyncio.Task[Any], message: tuple[Any, ...]) -> None:
        """Deliver a deferred cancellation, unless it was withdrawn, as `asyncio.timeout` does when its block ends."""
        self.deferred.discard(task)
        if task.cancelling():
            # `cancel` increments the task's cancellation count, so decrement it first to avoid counting twice.
            task.uncancel()
            task.cancel(*message)
