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
    """An ordinary future, except that `settle`, `fail` and `cancel` call its listener synchronously."""

    _listener: Callable[[], Any] | None = None

    def set_listener(self, listener: Callable[[], Any]) -> None:
        """Set the only listener. If the future is already done, the listener runs in the next loop iteration."""
        assert self._listener is None, "an EagerFuture supports only one listener"
        if self.done():
            self.get_loop().call_soon(listener)
        else:
            self._listener = listener

    def settle(self, result: T) -> None:
        """Set the result and call the listener."""
        self.set_result(result)
        self._call_listener()

    def fail(self, error: BaseException) -> None:
        """Set the exception and call the listener."""
        self.set_exception(error)
        self._call_listener()

    def cancel(self, msg: Any | None = None) -> bool:
        """Cancel the future and call the listener."""
        cancelled = super().cancel(msg)
        if cancelled:
            self._call_listener()
        return cancelled

    def _call_listener(self) -> None:
        listener, self._listener = self._listener, None
        if listener is None:
            return
        try:
            listener()
        except Exception as error:  # a bug in the listener must not fail the code that completed the future
            context = {"message": "a listener failed", "exception": error, "future": self}
            self.get_loop().call_exception_handler(context)


def outcome(done: asyncio.Future[Any]) -> Any:
    """Return a finished future's result or exception as a value. Cancellation becomes `BrokerShuttingDown`."""
    try:
        error = done.exception()
    except asyncio.CancelledError:
        return BrokerShuttingDown()
    if error is None:
        return done.result()
    return error if isinstance(error, Exception) else FlyqError(str(error))
