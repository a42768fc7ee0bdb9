"""Keeps the client's threads from the locks of `logging`, which a thread that waits for them may hold.

`logging` holds a handler's lock while it calls the handler, and its global lock while it is configured or fills a
logger's cache of levels. The client's threads run code that logs: FlyQ, asyncio, deserializers and any finalizer.

Filters pass the records of those threads to the callback thread. FlyQ's own loggers get such a filter, and so does
every handler that runs code from outside the standard library, because that code may wait for the client. Until
such a handler has done so, the logging thread waits for it, so that no record is dropped or formatted too late.
"""

from __future__ import annotations

import logging
import sys
import threading
import weakref
from collections.abc import Callable
from contextvars import copy_context
from functools import partial
from types import FrameType, FunctionType

from flyq.host.concurrency import threads
from flyq.model.errors import UsageError

Defer = Callable[[Callable[[], object]], bool]
"""Queues a function for the callback thread. Returns False if that thread is not running."""

_CLIENT_THREADS = ("flyq-sync", "flyq-heartbeats", "flyq-names", "flyq-compress")
_OWN_LOGGERS = ("flyq.client", "flyq.backup", "flyq.tasks", "flyq.outbox", "flyq.net")
_STANDARD_MODULES = ("logging", "logging.handlers", "_io")
_ASYNCIO_LOG = logging.getLogger("asyncio")
_ASYNCIO_LEVELS = (logging.DEBUG, logging.INFO, logging.WARNING, logging.ERROR)
_TAKE_HANDLER_LOCK = ("acquire", "handle")
_TAKE_GLOBAL_LOCK = ("_acquireLock", "getLogger", "isEnabledFor")
_CALL_ARGUMENT = (lambda call: call()).__code__
_STALL_SECONDS = 0.1
"""A callback thread that handles no record for this long may be waiting for the thread that logs."""

_examined: list[weakref.ref[logging.Handler]] = []
"""The handlers that existed when the filters were last added."""


class _Diversion(logging.Filter):
    """Rejects a record in a client thread, and offers it to the same logger or handler again in the callback thread."""

    def __init__(self, target: logging.Logger | logging.Handler, defer: Defer) -> None:
        super().__init__()
        self._target, self._defer = weakref.ref(target), defer
        self.is_awaited = isinstance(target, logging.Handler)
        self._handled, self._stalled_at = 0, -1

    def filter(self, record: logging.LogRecord) -> bool:
        if not threading.current_thread().name.startswith(_CLIENT_THREADS) or (target := self._target()) is None:
            return True
        handle = _with_origin(partial(target.handle, record), sys._getframe(2).f_back)  # from the caller of `handle`
        (done := threading.Lock()).acquire()
        if not self._defer(partial(copy_context().run, self._handle, handle, done.release)):
            return True
        while self.is_awaited and (handled := self._handled) != self._stalled_at:
            if done.acquire(timeout=_STALL_SECONDS):
                break
            self._stalled_at = handled
        return False

    def _handle(self, handle: Callable[[], object], on_done: Callable[[], None]) -> None:
        try:
            handle()
        finally:
            self._handled += 1
            on_done()


def _with_origin(call: Callable[[], object], frame: FrameType | None) -> Callable[[], object]:
    """Wrap `call` in frames with the names and lines of those from `frame` to the first outside `logging`.

    Bridges to other libraries, such as Loguru, take the origin of a line from the stack instead of the record.
    """
    while frame is not None:
        code = _CALL_ARGUMENT.replace(
            co_name=frame.f_code.co_name, co_filename=frame.f_code.co_filename, co_firstlineno=frame.f_lineno or 0
        )
        call = partial(FunctionType(code, {"__name__": frame.f_globals.get("__name__")}), call)
        frame = frame.f_back if frame.f_globals is vars(logging) else None
    return call


def prepare_to_wait(defer: Defer) -> None:
    """Call this before giving the client's threads work that the caller will wait for."""
    for name in _OWN_LOGGERS:
        # Not `getLogger`: `dictConfig` would disable a logger that exists before its module is imported.
        logger = logging.root.manager.loggerDict.get(name)
        if isinstance(logger, logging.Logger) and "isEnabledFor" not in vars(logger):
            _divert(logger, defer)
            vars(logger)["isEnabledFor"] = partial(_is_enabled_for, logger)
    divert_active_handlers(defer)
    _divert_custom_handlers(defer)
    # An uncached level check takes the global lock of `logging`. While the caller holds it, the cache stays filled.
    for level in _ASYNCIO_LEVELS:
        _ASYNCIO_LOG.isEnabledFor(level)


def divert_active_handlers(defer: Defer) -> None:
    """Add the filter to the handlers that this thread is in."""
    for handler in _active_handlers():
        _divert(handler, defer).is_awaited = False


def _divert_custom_handlers(defer: Defer) -> None:
    """A handler's first record may come from the loop, where its first wait would be too late to add the filter."""
    if (handlers := vars(logging)["_handlerList"]) == _examined:
        return
    _examined[:] = handlers
    for reference in handlers.copy():
        if (handler := reference()) is not None and _is_custom(handler):
            _divert(handler, defer)


def _is_custom(handler: logging.Handler) -> bool:
    """Whether the handler's class or stream is from outside the standard library, or its `emit` was replaced."""
    kinds = (type(each) for each in (handler, vars(handler).get("stream")) if each is not None)
    return "emit" in vars(handler) or any(kind.__module__ not in _STANDARD_MODULES for kind in kinds)


def _divert(target: logging.Logger | logging.Handler, defer: Defer) -> _Diversion:
    filters = getattr(target, "filters", [])
    if (diversion := next((each for each in filters if isinstance(each, _Diversion)), None)) is None:
        # First, so that other filters run only once. A new list, because another thread may be iterating.
        target.filters = [diversion := _Diversion(target, defer), *filters]
    return diversion


def _is_enabled_for(logger: logging.Logger, level: int) -> bool:
    if not threads.in_loop_thread():
        return type(logger).isEnabledFor(logger, level)
    return level > logger.manager.disable and level >= logger.getEffectiveLevel()  # without the cache's lock


def _logging_frames() -> list[FrameType]:
    """Return the frames of `logging` and `logging.config` on this thread's stack."""
    # Every blocking call runs this loop, so it calls nothing for an ordinary frame.
    found, main, config = [], vars(logging), vars(sys.modules.get("logging.config", logging))
    frame = sys._getframe().f_back
    while frame is not None:
        if frame.f_globals is main or frame.f_globals is config:
            found.append(frame)
        frame = frame.f_back
    return found


def _active_handlers() -> list[logging.Handler]:
    """Return the handlers that `logging` is calling, creating or closing in this thread."""
    values = [value for frame in _logging_frames() for value in frame.f_locals.values()]
    return [value for value in values if issubclass(type(value), logging.Handler)]  # `isinstance` wakes lazy objects


def is_in_logging() -> bool:
    """Whether this thread may hold a lock of `logging`."""
    return bool(_logging_frames())


def refuse_deadlock() -> None:
    """Raise `UsageError` if a loop thread is waiting for a lock of `logging` that this thread holds.

    That thread may have passed a handler's filters before `prepare_to_wait` added one, and no filter guards the global
    lock. Greenlets are not examined.
    """
    if not (own_frames := _logging_frames()):
        return
    is_configuring = any(frame.f_globals["__name__"] == "logging.config" for frame in own_frames)
    for frame in threads.loop_thread_frames():
        if frame.f_globals is not vars(logging):
            continue
        function = frame.f_code.co_name
        if (function in _TAKE_GLOBAL_LOCK and is_configuring) or (
            function in _TAKE_HANDLER_LOCK and frame.f_locals.get("self") in _active_handlers()
        ):
            raise UsageError(
                "this call waits for FlyQ's background thread, where a finalizer or other code waits for a lock of "
                "`logging` that the caller holds; records that were already accepted are still sent"
            )
