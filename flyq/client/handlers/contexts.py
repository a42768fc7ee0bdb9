"""Gives a handler in an executor the context variables of its run."""

from __future__ import annotations

from contextvars import Context, copy_context

_OWN_PREFIX = "flyq_"
"""Begins the names of the client's own variables, which describe one attempt."""


class CallerContext:
    """The current context variables, for use in another thread. They do not pass to another process."""

    def __init__(self, context: Context | None = None) -> None:
        self._context = Context() if context is None else context

    @classmethod
    def current(cls) -> CallerContext:
        return cls(copy_context())

    def __reduce__(self) -> tuple[type[CallerContext], tuple[()]]:
        return CallerContext, ()  # a context cannot be pickled

    def for_this_thread(self) -> Context:
        """Return a copy. Variables that the thread has set itself, as in its pool's initializer, keep their values."""
        context = self._context.copy()
        for variable, value in copy_context().items():
            if not variable.name.startswith(_OWN_PREFIX):
                context.run(variable.set, value)
        return context
