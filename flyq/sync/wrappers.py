"""Derive blocking methods, with their signatures and docstrings, from those of the asyncio client."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Coroutine
from typing import Any, Concatenate, ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")


def blocking(method: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]]) -> Callable[Concatenate[Any, P], T]:
    """Make a blocking method from a coroutine method.

    The class that gets the new method must have `_inner`, the asyncio object, and `_run`, which runs a coroutine
    function in the background event loop and returns its result.
    """
    return _wrap(method)


def in_loop(method: Callable[Concatenate[Any, P], T]) -> Callable[Concatenate[Any, P], T]:
    """Like `blocking`, for a plain method that must run in the background event loop."""
    return _wrap(method)


def same_doc(source: object) -> Callable[[T], T]:
    """Return a decorator that copies the docstring of `source`."""

    def decorate(target: T) -> T:
        target.__doc__ = source.__doc__
        return target

    return decorate


def _wrap(method: Callable[..., Any]) -> Callable[..., Any]:
    name, is_coroutine = method.__name__, inspect.iscoroutinefunction(method)

    def wrapper(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        # Arguments are bound inside the task, so that a TypeError reaches the caller.
        async def call() -> Any:
            result = getattr(self._inner, name)(*args, **kwargs)
            return await result if is_coroutine else result

        return self._run(call)

    # Not functools.wraps: tools that follow `__wrapped__` would see a coroutine function.
    wrapper.__name__, wrapper.__qualname__, wrapper.__doc__ = name, method.__qualname__, method.__doc__
    vars(wrapper)["__signature__"] = inspect.signature(method)
    return wrapper
