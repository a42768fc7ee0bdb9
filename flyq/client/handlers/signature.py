"""Refuses a handler that would fail or skip every record."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from typing import Any

from flyq.client.handlers.settings import RunSettings
from flyq.client.producer.failures.misuse import misuse
from flyq.model.errors import UsageError

_GENERATOR = "the handler must not be a generator function, because a call would not run its body"


def checked_handler(handler: Callable[..., Any] | None, settings: RunSettings) -> Callable[..., Any]:
    """Return the function to call. Raises `UsageError`."""
    assert handler is not None
    checked = refuse_generator(handler)
    if settings.executor is not None and inspect.iscoroutinefunction(handler):
        raise UsageError("executor is for plain functions; a coroutine function runs on the event loop")
    if any(kind.__name__ == "InterpreterPoolExecutor" for kind in type(settings.executor).__mro__):  # Python 3.14
        raise UsageError("handlers cannot run in subinterpreters; use a thread or process pool as the executor")
    if settings.context_scope not in ("call", "thread", "shared"):
        raise UsageError(f"context_scope must be 'call', 'thread' or 'shared', not {settings.context_scope!r}")
    if settings.context_scope == "thread" and settings.executor is None:
        raise UsageError("the context scope 'thread' needs a plain function that runs in threads or in an executor")
    if settings.producer is not None:
        _check_producer(settings)
    check_parameters("the handler", handler, takes_producer=settings.producer is not None)
    return checked


def _check_producer(settings: RunSettings) -> None:
    producer = settings.producer.settings
    if isinstance(settings.executor, ProcessPoolExecutor):
        raise UsageError("producer cannot be used with a process pool; use threads, or `flyq worker --isolate`")
    if settings.exactly_once is not None:
        if producer is not settings.exactly_once.settings:
            raise UsageError("producer and exactly_once must be the same producer")
    elif producer.transactional_id is not None:
        raise UsageError("a producer with a transactional_id must also be given as exactly_once, in a consumer group")
    elif producer.acks == 0:
        raise UsageError("producer must not have acks=0, because its sends could not be confirmed")


def check_parameters(name: str, handler: Callable[..., Any], *, takes_producer: bool) -> None:
    try:
        signature = signature_of(handler, follow_wrapped=False)  # a decorator may supply arguments
    except (TypeError, ValueError):  # some built-in functions have no signature
        return
    try:
        signature.bind(None, **({"producer": None} if takes_producer else {}))
    except TypeError as error:
        if _has_borrowed_signature(handler):
            return
        if takes_producer:
            raise UsageError(f"{name} must take one record and an argument named `producer`: {error}") from None
        advice = "; pass producer= to run()" if "'producer'" in str(error) else ""
        raise UsageError(f"{name} must take one record as its argument: {error}{advice}") from None


def _has_borrowed_signature(handler: Callable[..., Any]) -> bool:
    """Some decorators, such as those of wrapt, show the parameters of the function to which they supply arguments."""
    function = handler.func if isinstance(handler, partial) else handler
    is_proxy = type(function) is not function.__class__
    return is_proxy or (hasattr(function, "__wrapped__") and hasattr(function, "__signature__"))


def signature_of(function: Callable[..., object], *, follow_wrapped: bool = True) -> inspect.Signature:
    """Like `inspect.signature`, which from Python 3.14 fails on an annotation that only type checkers can resolve."""
    if sys.version_info >= (3, 14):
        from annotationlib import Format

        return inspect.signature(function, follow_wrapped=follow_wrapped, annotation_format=Format.STRING)
    return inspect.signature(function, follow_wrapped=follow_wrapped)


def is_async(handler: Callable[..., Any]) -> bool:
    return inspect.iscoroutinefunction(handler) or inspect.iscoroutinefunction(type(handler).__call__)


def refuse_generator(handler: Callable[..., Any]) -> Callable[..., Any]:
    """Raise `UsageError` for a generator function, and otherwise return the handler to call.

    A decorator may or may not run the generator that it wraps, so its results are checked instead.
    """
    function = handler.func if isinstance(handler, partial) else handler
    bodies = function, type(function).__call__
    if any(map(_is_generator_function, bodies)):
        raise UsageError(_GENERATOR)
    if not inspect.iscoroutinefunction(function) and any(_is_generator_function(inspect.unwrap(f)) for f in bodies):
        return partial(_call_decorated, handler)
    return handler


def _is_generator_function(function: Any) -> bool:
    if inspect.isgeneratorfunction(function):  # `types.coroutine` makes its result awaitable
        return not getattr(getattr(function, "__code__", None), "co_flags", 0) & inspect.CO_ITERABLE_COROUTINE
    return inspect.isasyncgenfunction(function)


def _call_decorated(handler: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    result = handler(*args, **kwargs)
    if not inspect.isawaitable(result) and (inspect.isgenerator(result) or inspect.isasyncgen(result)):
        raise misuse(_GENERATOR)
    return result
