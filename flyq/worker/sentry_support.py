"""Gives each handler call its own Sentry scope, as Sentry's integrations do for a request.

A copy of the context is not enough: `set_user` and `set_tag` change a scope object that all copies share.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Coroutine
from typing import Any

from flyq.client.coroutines import run_returned


def with_own_sentry_scope(handler: Callable[..., Any], is_async: bool) -> Callable[..., Any]:
    """Return the handler itself unless the application has imported sentry-sdk 2 or later."""
    isolation_scope = getattr(sys.modules.get("sentry_sdk"), "isolation_scope", None)
    if isolation_scope is None:
        return handler

    async def call_async(record: Any, **arguments: Any) -> None:
        with isolation_scope():
            await run_returned(await handler(record, **arguments))

    async def finish(coroutine: Coroutine[Any, Any, Any]) -> None:
        with isolation_scope():
            await run_returned(await coroutine)

    def call_plain(record: Any, **arguments: Any) -> Any:
        with isolation_scope():
            result = handler(record, **arguments)
        # A plain decorator can hide an async function.
        return finish(result) if inspect.iscoroutine(result) else result

    return call_async if is_async else call_plain
