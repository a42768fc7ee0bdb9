"""The boundary between application threads and the event loop thread ("the loop") that they share.

Application code runs in the middle of any call: a signal handler or a finalizer may raise there, or call the client
again. The rules of this package follow from that:

1. An application thread only appends to a queue and waits on a lock of its own. Only the loop changes asyncio objects.
2. The loop hands logging and callbacks to another thread (`callbacks.py`, `log_locks.py`).
3. The waiting thread enforces its deadline. A result or a waiting record is the one item of a list, and belongs to the
   thread that removes it.
4. Only waiting is ever refused, and only where it cannot end.

CPython runs signal handlers and switches threads only at calls and at the ends of loops. Statements that must take
effect together therefore have no call between them, and use `del items[0]` instead of `items.pop()`.
A comment that begins with "No call" marks each such place.
"""

from __future__ import annotations

import asyncio
import os
import sys
import threading
from collections import deque
from collections.abc import Callable, Coroutine
from contextvars import Context, copy_context
from typing import Any, Generic, TypeVar

from flyq.client import callback_thread
from flyq.client.events import log
from flyq.host.clock import SystemClock
from flyq.host.concurrency import threads
from flyq.model.errors import ClientClosed, ClientForked, UsageError
from flyq.sync.callbacks import Callbacks
from flyq.sync.deadline import Waiter, seconds_left
from flyq.sync.log_locks import Defer, divert_active_handlers, prepare_to_wait

T = TypeVar("T")

_clock = SystemClock()
_CANCEL_SECONDS = 0.25
"""How long a timed-out call waits for its cancellation, in case it has just succeeded."""
STOP_SECONDS = 1.0
"""How long the loop waits for its cancelled tasks when it stops."""


class Background:
    """A process's loop. Create it in the thread that will `serve` it. Under gevent, that thread is a greenlet."""

    def __init__(self, loop: asyncio.AbstractEventLoop, callbacks: Callbacks, defer_log: Defer) -> None:
        self.loop = loop
        self.callbacks = callbacks
        self.queue: deque[Callable[[], object]] = deque()
        self.offered: set[Call[Any]] = set()
        """The completed reads whose results may not have been taken. Only the loop uses this."""
        self.thread = threading.current_thread()
        self.stopped = False
        self.fork_noticed = False
        """A cheaper `forked` for per-record code. It may miss a fork by C code."""
        self._pid = os.getpid()
        self._gevent_thread = threading.get_native_id() if threads.are_greenlets() else None
        self._context = Context()
        self._tasks: set[asyncio.Task[Any]] = set()
        self._has_warned = False
        self._defer_log = defer_log
        # The loop begins a new period whenever it runs the queue. A thread notes the period only once it has woken the
        # loop, so an interrupted call leaves that to the next one.
        self._period, self._woken_period = object(), object()

    @property
    def forked(self) -> bool:
        """Whether the loop belongs to a parent process. C code, such as uWSGI, forks without running Python's hooks."""
        return self.fork_noticed or self._pid != os.getpid()

    def check_process(self) -> None:
        """Raise `ClientForked` after a fork, and `ClientClosed` once the loop has stopped."""
        if self.forked:
            raise ClientForked(
                "consumers, transactions and pending deliveries belong to the process that created them; create new "
                "ones after the fork"
            )
        if self.stopped:
            raise ClientClosed("the interpreter is shutting down")

    def check_may_wait(self) -> None:
        """Like `check_process`. Also raises `UsageError` if the loop could not run while this thread waits.

        Call this before giving the loop the work to wait for.
        """
        self.check_process()
        if threads.in_loop_thread():
            divert_active_handlers(self._defer_log)  # so that such a handler can wait for its later records
            raise UsageError(
                "this call must wait for FlyQ's background thread, but runs in it, as deserializers, partitioners and "
                "some finalizers do; send() and close() work there"
            )
        if self._gevent_thread is not None and self._gevent_thread != threading.get_native_id():
            raise UsageError("under gevent, use flyq.sync from greenlets only, not from gevent's native thread pool")
        prepare_to_wait(self._defer_log)
        if asyncio._get_running_loop() is not None and not self._has_warned and "ipykernel" not in sys.modules:
            self._has_warned = True
            log.warning("flyq.sync is blocking an event loop; use `async with flyq.connect(...)` or asyncio.to_thread")

    def call_soon(self, function: Callable[[], object]) -> None:
        """Have the loop call a function, after those queued earlier. Does nothing after a fork or the loop's end."""
        self.queue.append(function)
        self.wake()

    def wake(self) -> None:
        if (period := self._period) is not self._woken_period and not self.stopped and not self.forked:
            self.loop.call_soon_threadsafe(self._run_queue, context=self._context)
            self._woken_period = period

    def _run_queue(self) -> None:
        self._period = object()
        for _ in range(len(self.queue)):
            try:
                self.queue.popleft()()
            except Exception:
                log.exception("a call in FlyQ's background thread failed")

    def spawn(self, work: Coroutine[Any, Any, T], context: Context | None = None) -> asyncio.Task[T]:
        """Start a task, and keep it alive until it ends. Only the loop calls this."""
        task = self.loop.create_task(work, context=context)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard, context=self._context)
        return task

    def serve(self) -> None:
        """Run the loop until it is stopped."""
        callback_thread.by_process[self._pid] = self.callbacks
        self.loop.run_forever()
        del callback_thread.by_process[self._pid]
        remaining = asyncio.all_tasks(self.loop)
        for task in remaining:
            task.cancel()
        if remaining:
            self.loop.run_until_complete(asyncio.wait(remaining, timeout=STOP_SECONDS))


class Call(Generic[T]):
    """One blocking call of a coroutine function in the loop.

    `what` names the call in a timeout's message, and `explain` adds the cause.

    With `give_back`, the call is a read, and the application has its result only once the caller has run
    `del call.result[0]`. Until then the loop may take the result back and pass it to `give_back`. It does so when the
    wait is interrupted, and before any further call of the same thread. A caller that finds no result reads again.
    """

    def __init__(
        self,
        background: Background,
        function: Callable[[], Coroutine[Any, Any, T]],
        what: str,
        explain: Callable[[str], str] = str,
        give_back: Callable[[T], None] | None = None,
    ) -> None:
        self.result: list[T] = []
        self.is_waiting = False
        self._background, self._function, self._give_back = background, [function], give_back
        self._what, self._explain = what, explain
        self._thread, self._context = threading.get_ident(), copy_context()
        self._done = Waiter()
        self._task: asyncio.Task[None] | None = None
        self._error: BaseException | None = None
        self._is_abandoned = False

    def get(self) -> T:
        """Run a call that is not a read, and return its result."""
        self.run()
        return self.result[0]

    def run(self, seconds: float | None = None, *, since: Callable[[], float] | None = None) -> bool:
        """Start the call and wait for it. Return False if it was cancelled because it took longer than `seconds`.

        If `since` returns a monotonic time after the call's start, the seconds count from then.
        Raises the call's exception, or `TimeoutError` when the thread's `flyq.sync.timeout` expires.
        """
        background = self._background
        background.check_may_wait()
        try:
            self.is_waiting = True
            background.call_soon(self._start)
            if not self._done.wait(limit := seconds_left(seconds)) and not (since and self._wait_since(since, limit)):
                background.call_soon(self._expire)
                if not self._done.wait(_CANCEL_SECONDS) or isinstance(self._error, asyncio.CancelledError):
                    if seconds is None or limit < seconds or (since and not seconds_left()):
                        raise TimeoutError(self._explain(f"{self._what} exceeded its flyq.sync.timeout"))
                    return False
            background.callbacks.catch_up()
            if isinstance(self._error, asyncio.CancelledError):
                raise ClientClosed("the call was cancelled")
            if self._error is not None:
                raise self._error
            return True
        except BaseException:
            # No call before this append, because a second signal could raise in it.
            self._is_abandoned = True
            background.queue.append(self.take_back)
            background.wake()
            raise
        finally:
            self.is_waiting, self._error = False, None  # the error's traceback refers to this frame

    def _wait_since(self, since: Callable[[], float], seconds: float) -> bool:
        """Wait until `seconds` after the time that `since` returns, or the thread's deadline. Return whether done."""
        while remaining := seconds_left(since() + seconds - _clock.monotonic()):
            if self._done.wait(remaining):
                return True
        return False

    # -- in the loop --------------------------------------------------------------------------------------

    def _start(self) -> None:
        self._task = self._background.spawn(self._execute(), self._context)

    async def _execute(self) -> None:
        offered = self._background.offered
        for earlier in list(offered):
            if earlier._thread == self._thread:
                earlier.take_back()
            if not earlier.result:
                offered.remove(earlier)
        callbacks = self._background.callbacks
        if is_from_callback := self._thread == callbacks.thread.ident:
            callbacks.waits_for_client = True
        try:
            if not self._is_abandoned:
                self.result.append(await self._function.pop()())  # dropped, so that it keeps no consumer alive
        except BaseException as error:
            self._error = error
            threads.forward_to_main_greenlet(error)
        if is_from_callback:
            callbacks.waits_for_client = False
        self._task = None
        if self._is_abandoned:
            self.take_back()
        elif self._give_back is not None:
            offered.add(self)
        self._done.wake()

    def _expire(self) -> None:
        if self._task is not None:
            self._background.loop.call_soon(self._task.cancel)  # after its first step, which may complete it

    def take_back(self) -> None:
        """Cancel the call, or give back its result unless the caller has taken that."""
        if self._task is not None:
            self._task.cancel()
        elif self._give_back is not None:
            try:
                result = self.result.pop()
            except IndexError:
                return
            self._give_back(result)
