"""Calls a plain function in a pool of threads."""

from __future__ import annotations

import asyncio
import inspect
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextvars import Context, copy_context
from functools import partial
from typing import Any

from flyq.client.handlers.call import Call, current_call
from flyq.client.handlers.callers import exit_fork, submit
from flyq.client.handlers.failure import Failed, assess
from flyq.client.handlers.frameworks.contexts import CallerContext, RunInContext
from flyq.client.handlers.output.remote_producer import ProducerServer, RemoteProducer, Request
from flyq.client.handlers.output.sends import TrackedSends
from flyq.client.handlers.settings import RunSettings
from flyq.client.producer.failures.misuse import misuse
from flyq.client.records import AnyRecord
from flyq.client.tracing.attempts import AttemptSpans
from flyq.host import raw
from flyq.host.clock import boot_time
from flyq.model.errors import UsageError

_SERIES_SECONDS = 0.01
"""A thread takes further records for this long, because a round trip to the event loop costs more than a short call."""


def decodes_in_own_threads(settings: RunSettings) -> bool:
    """With the application's pool, its deserializer may use objects that belong to the event loop's thread."""
    return type(settings.executor).__module__.startswith("flyq.")


class ThreadCaller:
    """`take_next`, if given, runs in the thread after a success. It may give the call another record, and say so."""

    def __init__(
        self,
        handler: Callable[..., Any],
        settings: RunSettings,
        spans: AttemptSpans,
        take_next: Callable[[Call], bool] | None,
    ) -> None:
        assert settings.executor is not None
        self._executor = settings.executor
        self._handler = handler
        self._settings = settings
        self._deserializer = settings.deserializer
        self._spans = spans
        self._fork_mark = raw.fork_mark()
        self._decoding = threading.Lock()  # a deserializer need not be thread-safe
        module = type(self._executor).__module__
        # An application's own kind of pool may rely on one `submit` for each record.
        is_plain = isinstance(self._executor, ThreadPoolExecutor) and module.startswith(("concurrent.", "flyq."))
        needs_loop = spans.is_on or (settings.producer is not None and not settings.has_blocking_producer)
        self._take_next = take_next if is_plain and not needs_loop else None
        self._decodes_in_thread = self._take_next is not None or decodes_in_own_threads(settings)

    async def __call__(self, call: Call) -> Any:
        remote = None
        if call.sends is not None and not self._settings.has_blocking_producer and call.sends.producer is not None:
            server = ProducerServer(call.sends)
            loop = asyncio.get_running_loop()
            remote = RemoteProducer(partial(_request_from_thread, server, loop, copy_context(), call))
        record = None if self._decodes_in_thread else self._decode(call)
        context = copy_context()
        context.run(current_call.set, call)
        caller = CallerContext(self._settings.context_scope, context)
        work = partial(self._spans.bind(self._in_thread), call, record, remote, caller)
        call.is_queued = True
        call.lock = threading.Lock()
        return await submit(self._executor, call, work)

    def _decode(self, call: Call) -> AnyRecord:
        if self._deserializer is None:
            return call.record
        if not self._decoding.acquire(blocking=False):
            call.is_queued = True
            self._decoding.acquire()
            call.started = boot_time()
            call.is_queued = False
        try:
            return self._deserializer.deserialize(call.record)
        finally:
            self._decoding.release()

    def _in_thread(
        self, call: Call, record: AnyRecord | None, remote: RemoteProducer | None, caller: CallerContext
    ) -> Any:
        if call.is_abandoned:  # the run has ended
            return None
        call.thread = threading.get_ident()
        call.started = boot_time()
        call.is_queued = False
        call_handler = partial(self._call_handler, call, record, remote)
        try:
            return self._call_series(call, call_handler, caller.for_this_thread(call))
        except BaseException as error:
            return Failed(assess(error, call, self._settings.retry))

    def _call_series(self, call: Call, call_handler: Callable[[], Any], run: RunInContext) -> Any:
        deadline = call.started + _SERIES_SECONDS
        take_next = self._take_next
        while (coroutine := run(call_handler)) is None:
            if take_next is None or call.started >= deadline or not take_next(call):
                break
        return coroutine

    def _call_handler(self, call: Call, record: AnyRecord | None, remote: RemoteProducer | None) -> Any:
        """Return the handler's result if that is a coroutine."""
        if type(sends := call.sends) is TrackedSends:
            sends.thread = call.thread
        if remote is not None:
            remote.thread = call.thread
        producer = remote if remote is not None or sends is None else sends.producer
        try:
            if record is None:
                record = self._decode(call)
            if call.is_abandoned:
                return None
            result = self._handler(record) if producer is None else self._handler(record, producer=producer)
            if raw.fork_mark() != self._fork_mark:
                exit_fork(None)
            if result is not None and inspect.iscoroutine(result):
                return result
            if remote is not None:
                remote.after_return()
        except BaseException as error:
            if raw.fork_mark() != self._fork_mark:
                exit_fork(error)
            raise
        finally:
            if type(sends) is TrackedSends:
                sends.thread = None
        if type(sends) is TrackedSends and remote is None:  # otherwise only the event loop uses them
            sends.end_call()
        return None


def _request_from_thread(
    server: ProducerServer, loop: asyncio.AbstractEventLoop, context: Context, call: Call, request: Request
) -> Any:
    if asyncio._get_running_loop() is loop:
        raise misuse("a plain function gets a blocking producer; make the handler and its decorators `async def`")
    if call.is_abandoned:
        raise UsageError("the handler's attempt has ended, so its producer sends no more records")
    # The handler's own context has its current span, but a thread that it started may have none.
    context = copy_context() if current_call.get() is call else context.copy()
    return context.run(asyncio.run_coroutine_threadsafe, server.serve(request), loop).result()
