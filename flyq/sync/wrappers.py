"""Derive blocking methods, with their signatures and docstrings, from those of the asyncio client."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Coroutine
from typing import Any, Concatenate, ParamSpec, TypeVar, cast

P = ParamSpec("P")
T = TypeVar("T")


def blocking(
    method: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]], **run_options: object
) -> Callable[Concatenate[Any, P], T]:
    """Make a blocking method from a coroutine method.

    Its class needs `_inner`, and a `_run` like `Connection.run`, which also gets `run_options`.
    """
    return cast("Callable[Concatenate[Any, P], T]", in_loop(method, **run_options))


def in_loop(method: Callable[Concatenate[Any, P], T], **run_options: object) -> Callable[Concatenate[Any, P], T]:
    """Like `blocking`, for a plain method that must run in the background event loop."""
    name = method.__name__

    def wrapper(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        return self._run(f"{name}()", lambda: getattr(self._inner, name)(*args, **kwargs), **run_options)

    # Not functools.wraps: tools that follow `__wrapped__` would see a coroutine function.
    wrapper.__name__, wrapper.__qualname__, wrapper.__doc__ = name, method.__qualname__, method.__doc__
    vars(wrapper)["__signature__"] = inspect.signature(method)
    return wrapper


def same_doc(source: object) -> Callable[[T], T]:
    """Return a decorator that copies the docstring of `source`."""

    def decorate(target: T) -> T:
        target.__doc__ = source.__doc__
        return target

    return decorate


def arguments(variables: dict[str, Any], *omitted: str) -> dict[str, Any]:
    """Return a method's arguments from its `locals()`, to pass them to the asyncio method with the same signature."""
    return {name: value for name, value in variables.items() if name not in ("self", *omitted)}
