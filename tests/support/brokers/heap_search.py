"""Finds the objects that a broker in this process keeps in memory."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import logging
import types
from collections import deque
from collections.abc import Callable, Iterable, Iterator

_NOT_STATE = (types.ModuleType, type, types.CodeType, types.BuiltinFunctionType, logging.Logger)
_CLIENTS = ("flyq.client.", "tests.", "test_", "pytest_asyncio", "_pytest.", "aiohttp.client")
"""A broker's event loop also leads to the test and its clients."""
_DESCRIPTOR_TABLES = ("selectors", "weakref")
"""The event loop's tables are keyed by file descriptors, which could be mistaken for ids."""


def _referents(holder: object) -> Iterable[tuple[str, object]]:
    """Return what `holder` refers to, each with its attribute's name if it has one."""
    if isinstance(holder, types.FunctionType):
        return [(f"<{holder.__qualname__}>", cell) for cell in holder.__closure__ or ()]
    if isinstance(holder, types.CoroutineType):
        frame = holder.cr_frame
        if frame is None or frame.f_globals["__name__"].startswith(_CLIENTS):
            return []
        referents = [value for value in gc.get_referents(holder) if value is not frame]
        return [(f"<{holder.__qualname__}>", value) for value in referents]
    if type(holder) is dict:  # the collector skips keys that are strings
        return [("", item) for entry in list(holder.items()) for item in entry]
    kind = type(holder)
    if not kind.__module__.startswith(("flyq.", "aiohttp.")):
        return [("", value) for value in gc.get_referents(holder)]
    slots = [name for base in kind.__mro__ for name in vars(base).get("__slots__", ())]
    slots += getattr(kind, "__mypyc_attrs__", ())  # the attributes of a compiled class
    names = [*getattr(holder, "__dict__", ()), *(name for name in slots if not name.startswith("__"))]
    named = [(f"{kind.__name__}.{name}", getattr(holder, name, None)) for name in names]
    return [*named, *(("", value) for value in gc.get_referents(holder))]


def paths_to(roots: Iterable[object], matches: Callable[[object], bool], skipped: Iterable[str] = ()) -> set[str]:
    """Return the shortest chain of attributes from `roots` to each object that `matches`.

    The search does not follow the attributes in `skipped`, which have the form `Class.attribute`.
    """
    queue = deque((root, ()) for root in roots)
    seen = {id(root): root for root, _ in queue}
    found = set()
    while queue:
        holder, path = queue.popleft()
        referents = list(_referents(holder))
        ignored = {id(value) for name, value in referents if name in skipped}
        for name, value in referents:
            if id(value) in seen or id(value) in ignored or value is getattr(holder, "__dict__", None):
                continue
            seen[id(value)] = value
            if isinstance(value, _NOT_STATE) or type(value).__module__.startswith(_CLIENTS + _DESCRIPTOR_TABLES):
                continue
            longer = (*path, name) if name else path
            if matches(value):
                found.add(" > ".join(longer[-4:]) + f": {type(value).__name__}")
            else:
                queue.append((value, longer))
    return found


def instances(*kinds: type, generation: int | None = None) -> list[object]:
    """Return the objects of these types. `isinstance` would evaluate lazy proxies, such as Django's settings."""
    return [found for found in gc.get_objects(generation) if issubclass(type(found), kinds)]


def broker_tasks() -> list[object]:
    """Return the coroutines of the running tasks, whose local variables are state too."""
    return [task.get_coro() for task in asyncio.all_tasks()]


@contextlib.contextmanager
def no_collections() -> Iterator[None]:
    """Leave cycles in memory, as if they were frozen."""
    gc.collect()
    gc.disable()
    try:
        yield
    finally:
        gc.enable()


def cyclic_garbage() -> list[object]:
    """Return the objects that only a garbage collection frees.

    Cycles through a traceback do not count. They are garbage as soon as they exist, so they are never frozen.
    """
    for value in _unreachable():
        if isinstance(value, BaseException):
            value.__traceback__ = None
    value = None
    return _unreachable()


def _unreachable() -> list[object]:
    flags, start = gc.get_debug(), len(gc.garbage)
    gc.set_debug(gc.DEBUG_SAVEALL)
    try:
        gc.collect()
        return gc.garbage[start:]
    finally:
        gc.set_debug(flags)
        del gc.garbage[start:]
