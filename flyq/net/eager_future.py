"""A future that calls one listener exactly once, synchronously, when it completes.

asyncio defers callbacks to the next loop iteration, which would delay a response once for each chained future.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, TypeVar

from flyq.model.errors import BrokerShuttingDown, FlyqError

T = TypeVar("T")


class EagerFuture(asyncio.Future[T]):
    """It may be awaited and listened to as any other; `settle`, `fail` and `cancel` are prompt."""

    _listener: Callable[[], Any] | None = None

    def tell(self, listener: Callable[[], Any]) -> None:
        """Call it when this is done; there is one listener."""
        assert self._listener is None, "an EagerFuture supports only one listener"
        if self.done():
            self.get_loop().call_soon(listener)
        else:
            self._listener = listener

    def settle(self, result: T) -> None:
        """`set_result`, and the listener hears."""
        self.set_result(result)
        self._told()

    def fail(self, error: BaseException) -> None:
        """`set_exception`, and the listener hears."""
        self.set_exception(error)
        self._told()

    def cancel(self, msg: Any | None = None) -> bool:
        """The listener hears that, too."""
        cancelled = super().cancel(msg)
        if cancelled:
            self._told()
        return cancelled

    def _told(self) -> None:
        listener, self._listener = self._listener, None
        if listener is None:
            return
        try:
            listener()
        except Exception as error:  # a mistake of its own is not that of whoever settled this
            context = {"message": "a listener failed", "exception": error, "future": self}
            self.get_loop().call_exception_handler(context)


def outcome(done: asyncio.Future[Any]) -> Any:
    """What a finished handler gave, as a value."""
    if done.cancelled():
        return BrokerShuttingDown()
    error = done.exception()
    if error is None:
        return done.result()
    return error if isinstance(error, Exception) else FlyqError(str(error))
