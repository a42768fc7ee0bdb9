"""Gives a handler in an executor the context variables of its run, but not the caller's resources.

A copy of a context still shares the objects in it, and three libraries keep objects there that belong to one thread.
A call therefore gets a copy of `decimal`'s settings, a new Flask context, and its thread's clients of Django's caches.
"""

from __future__ import annotations

import decimal
import sys
from collections.abc import Callable
from contextvars import Context, ContextVar, copy_context
from functools import lru_cache, partial
from typing import Any, Literal

from flyq.client.events import log
from flyq.client.handlers.call import Call
from flyq.client.handlers.frameworks.discarded_changes import ChangeWatch

ContextScope = Literal["call", "thread", "shared"]
RunInContext = Callable[[Callable[[], Any]], Any]

_OWN_PREFIX = "flyq_"
"""Begins the names of the client's own variables, which describe one attempt."""
_CACHE_MODULE = "django.core.cache"
_FLASK_VARIABLE = "flask.app_ctx"

_Values = dict[ContextVar[Any], Any]


class CallerContext:
    """The context variables of a run, for use in another thread. They do not pass to another process."""

    def __init__(self, scope: ContextScope, context: Context | None = None) -> None:
        self._scope = scope
        self.context = Context() if context is None else context

    def __reduce__(self) -> tuple[type[CallerContext], tuple[ContextScope]]:
        return CallerContext, (self._scope,)  # a context cannot be pickled

    def for_this_thread(self, call: Call) -> RunInContext:
        """Return a function that makes one call. Variables that the thread has set itself keep their values."""
        if self._scope == "thread":
            own = {variable: value for variable, value in self.context.items() if _is_own(variable)}
            return partial(run_with, own)
        inherited = _without(self.context, _cache_variables())
        context = inherited.copy()
        for variable, value in copy_context().items():
            # A thread can also begin with the caller's objects, as in free-threaded Python.
            if not _is_own(variable) and (variable not in self.context or self.context[variable] is not value):
                context.run(variable.set, value)
        run: RunInContext = partial(run_in_copy, context)
        for variable, value in inherited.items():
            if type(value) is decimal.Context and context[variable] is value:
                run = partial(_renewing, run, _with_copy, variable)
            elif variable.name == _FLASK_VARIABLE and context[variable] is value and self._scope != "shared":
                run = partial(_renewing, run, partial(_in_new_flask_context, call), variable)
        return run


def _without(context: Context, variables: tuple[ContextVar[Any], ...]) -> Context:
    if not variables:
        return context
    remaining = Context()
    for variable, value in context.items():
        if variable not in variables:
            remaining.run(variable.set, value)
    return remaining


def _renewing(run: RunInContext, renew: Callable[..., Any], variable: ContextVar[Any], call: Callable[[], Any]) -> Any:
    return run(partial(renew, variable, call))


def _is_own(variable: ContextVar[Any]) -> bool:
    return variable.name.startswith(_OWN_PREFIX)


def run_with(values: _Values, function: Callable[[], Any]) -> Any:
    """Set variables of the current context for the duration of a call."""
    tokens = [variable.set(value) for variable, value in values.items()]
    try:
        return function()
    finally:
        for token in tokens:
            token.var.reset(token)


def run_in_copy(context: Context, function: Callable[[], Any]) -> Any:
    """Make a call whose variables do not outlast it. Only new cache clients stay, in `context` and in this thread."""
    copy = context.copy()
    try:
        return copy.run(function)
    finally:
        for variable in _cache_variables() if _CACHE_MODULE in sys.modules else ():  # saves a call per record
            if (clients := copy.get(variable)) is not context.get(variable):
                context.run(variable.set, clients)
                variable.set(clients)


def _cache_variables() -> tuple[ContextVar[Any], ...]:
    if (module := sys.modules.get(_CACHE_MODULE)) is None:
        return ()
    local = getattr(getattr(module, "caches", None), "_connections", None)  # another thread may be importing it
    return () if local is None else _variables_of(local)


@lru_cache(maxsize=1)
def _variables_of(local: Any) -> tuple[ContextVar[Any], ...]:
    """Find the variable behind a `Local` of asgiref, whose own attributes differ between versions."""
    context = Context()
    context.run(setattr, local, "flyq_probe", None)
    return tuple(context)


def _with_copy(variable: ContextVar[decimal.Context], function: Callable[[], Any]) -> Any:
    variable.set(variable.get().copy())
    return function()


def _in_new_flask_context(call: Call, variable: ContextVar[Any], function: Callable[[], Any]) -> Any:
    """Extensions keep a session for each application context, and end it in a teardown function."""
    caller = variable.get()
    context = caller.app.app_context()
    # A database connection or session has one transaction, which threads cannot share.
    inherited = {name: value for name, value in vars(caller.g).copy().items() if not hasattr(type(value), "rollback")}
    vars(context.g).update(inherited)
    watch = ChangeWatch(caller.app)
    with context:
        try:
            result = function()
        except AttributeError as error:
            if error.name in vars(caller.g) and error.name not in inherited:
                error.add_note(f"A handler gets its caller's g.{error.name} only with context_scope='shared'.")
            raise
        finally:
            variable.set(context)  # the handler may have pushed a context without popping it
            for name, value in inherited.items():
                if vars(context.g).get(name) is not value:
                    _warn_once_of_change(name)
                elif hasattr(type(value), "close"):
                    delattr(context.g, name)  # a teardown function must not close the caller's object
        watch.before_teardown(vars(context.g).values())
    watch.after_teardown(call.record)
    return result


@lru_cache
def _warn_once_of_change(name: str) -> None:
    log.warning("a handler has replaced Flask's g.%s; its caller sees that only with context_scope='shared'", name)
