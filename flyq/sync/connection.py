"""A synchronous client's connection in one process: the asyncio client, calls into it, and closing it."""

from __future__ import annotations

import asyncio
import copy
import warnings
import weakref
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextvars import Context
from functools import partial
from typing import Any, TypeVar

from flyq.client import api
from flyq.client.closing import hand_over, start_closing
from flyq.client.group.consumer import GroupConsumer
from flyq.client.producer.final_flush import FinalFlush
from flyq.client.queue.worker import Worker
from flyq.host.concurrency import threads
from flyq.model.errors import ClientClosed
from flyq.sync.boundary import Background, Call
from flyq.sync.deadline import seconds_left
from flyq.sync.flush_watch import FlushWatch
from flyq.sync.inbox import Inbox

T = TypeVar("T")
Work = Callable[[], Coroutine[Any, Any, None]]

open_connections: set[Connection] = set()
"""They are flushed and closed at exit. Those of a parent process stay here, unused."""


class Start:
    """Starts an object once, in the loop. Callers share an attempt, which continues if they are interrupted."""

    def __init__(self, background: Background) -> None:
        self.is_done = False
        self._background = background
        self._attempt: asyncio.Task[Exception | None] | None = None

    async def join(self, start: Callable[[], Awaitable[None]], context: Context | None = None) -> None:
        if self._attempt is None:
            self._attempt = self._background.spawn(self._try(start), context)
        if (error := await asyncio.shield(self._attempt)) is not None:
            raise copy.copy(error).with_traceback(error.__traceback__) from error.__cause__

    async def _try(self, start: Callable[[], Awaitable[None]]) -> Exception | None:
        try:
            await start()
        except Exception as error:
            self._attempt = None
            return error
        self.is_done = True
        return None


class Connection:
    """Any thread may call the plain methods. The coroutines run in the loop."""

    def __init__(self, background: Background, factory: Callable[[], api.Client]) -> None:
        self.background = background
        self.inner = factory()
        self.start = Start(background)
        self.inboxes: list[Inbox] = []
        self.is_closed = False
        self.close_timeout = self.inner.settings.close_timeout_ms / 1000
        self._factory = factory
        self._closing: asyncio.Task[None] | None = None

    def call(
        self, what: str, function: Callable[[], Coroutine[Any, Any, T]], give_back: Callable[[T], None] | None = None
    ) -> Call[T]:
        return Call(self.background, function, what, self.explain, give_back)

    def run(self, what: str, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Call a function or coroutine function in the loop, and return its result."""

        async def call() -> Any:
            result = function(*args, **kwargs)
            return await result if asyncio.iscoroutine(result) else result

        return self.call(what, call).get()

    def explain(self, message: str) -> str:
        cluster = self.inner._cluster
        return message if cluster is None else cluster.explain(message)

    def enter(self, start: Callable[[], None], close: Work) -> None:
        """Start an object for `with`. If that fails, close it, because no `__exit__` follows."""
        try:
            start()
        except BaseException:
            self._close_later(close)
            raise

    def _close_later(self, close: Work) -> None:
        self.background.call_soon(lambda: self.background.spawn(close()))

    def close_part(self, close: Work, seconds: float | None = None, inboxes: Sequence[Inbox] = ()) -> None:
        """Close the client or one of its objects, and wait for the last callbacks. A loop thread only starts that.

        `seconds` guards against a blocked loop. It does not count while the closing `inboxes` deliver.
        """

        async def shielded() -> None:
            await asyncio.shield(background.spawn(close()))  # Ctrl-C or a timeout must not skip a flush

        background = self.background
        if background.forked or background.stopped:
            return
        if threads.in_loop_thread():
            self._close_later(close)
        elif self.call("close()", shielded).run(seconds, since=FlushWatch(inboxes).active_at):
            background.callbacks.wait(seconds_left(), patience=self.close_timeout)
        else:
            raise TimeoutError("close() continues in FlyQ's background thread, which is blocked or overloaded")

    def add_inbox(self, inbox: Inbox) -> None:
        """Add a new producer's inbox. That of a dropped producer stays until the client has raised its failures."""
        kept = [each for each in self.inboxes if not each.has_ended or each.writer.final_flush.has_failures_to_raise]
        self.inboxes = [*kept, inbox]

    @property
    def final_flushes(self) -> list[FinalFlush]:
        return [inbox.writer.final_flush for inbox in self.inboxes]

    def close_when_dropped(self, owner: object, is_open: Callable[[], bool], close: Work) -> None:
        """Close with a warning if `owner` is garbage collected. The two functions must not refer to it."""
        warn = partial(warnings.warn, f"unclosed flyq.sync.{type(owner).__name__}; call close()", ResourceWarning, 3)

        def dropped() -> None:
            if is_open() and not self.background.forked and not self.background.stopped:
                self._close_later(close)
                if threads.in_loop_thread():
                    self.background.callbacks.submit(warn, is_report=True)
                else:
                    warn()

        weakref.finalize(owner, dropped).atexit = False

    async def connect(self) -> None:
        await self.start.join(self._connect, Context())  # its tasks serve every thread

    async def _connect(self) -> None:
        try:
            await self.inner.start()
        except Exception:
            self.inner = self._factory()  # an asyncio client can be started only once
            raise
        if self.is_closed:  # by another thread, during the attempt
            await self.finish()
            raise ClientClosed("the client is closed")
        open_connections.add(self)

    @property
    def close_seconds(self) -> float:
        """The time to allow at exit: one `close_timeout_ms` to close all producers, then another for all consumers.

        Closing the connections needs no time of its own, because the end of the process closes them.
        """
        first = self._with_handlers()
        steps = 4 if first else 2  # these also wait for confirmation, and leave their groups
        handlers = max((runner.shutdown_seconds for each in first if (runner := each._runner) is not None), default=0)
        return handlers + steps * self.close_timeout

    def _with_handlers(self) -> list[Worker | GroupConsumer]:
        """Return the workers, and the consumers in `run`."""
        in_groups = (each for each in self.inner._consumers if isinstance(each, GroupConsumer))
        return [*self.inner._workers, *(each for each in in_groups if each._runner is not None)]

    async def _stop_handlers(self) -> None:
        await asyncio.gather(
            *(
                each._close_without_raising() if isinstance(each, GroupConsumer) else each.aclose()
                for each in self._with_handlers()
            )
        )

    async def flush_at_exit(self) -> None:
        """Stop the handlers and flush. If that times out, `finish` does not wait for the records as long again."""
        await self._stop_handlers()
        await asyncio.gather(*(self._flush_at_exit(inbox) for inbox in self.inboxes if not inbox.closed))

    async def _flush_at_exit(self, inbox: Inbox) -> None:
        timeout_ms = await inbox.writer.final_flush.run(inbox.flush)
        try:
            async with asyncio.timeout(timeout_ms / 1000):
                await inbox.flush()
        except TimeoutError:
            inbox.writer.final_flush.limit(self.inner.settings.close_timeout_ms // 5)

    async def finish(self) -> None:
        """Close the producers and the client. Repeated calls are harmless."""
        self.is_closed = True
        if self._closing is None or self._closing.done():
            self._closing = start_closing(self._close(), "flyq-close-connection")
        if await hand_over(self._closing, self.inner._runs):
            await asyncio.gather(*(inbox.writer.final_flush.deliver_accepted(inbox.flush) for inbox in self.inboxes))
        else:
            await self.inner._wait_until_closed(self._closing)

    async def _close(self) -> None:
        try:
            # Running handlers may still send records. Other consumers close last, to commit after the flush.
            await self._stop_handlers()
            await asyncio.gather(*(inbox.finish() for inbox in self.inboxes))
            # Not `aclose`, which would raise the producers' failures here instead of in the application's thread.
            await self.inner._wait_until_closed(self.inner._begin_closing())
        finally:
            open_connections.discard(self)
