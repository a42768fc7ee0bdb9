"""The result of a request that is still waiting, such as a write or an offset commit.

A future would cost more than the rest of a small request's reply. A connection therefore listens for the result, and a
future is created only for a caller that awaits it.

Release builds compile this module with mypyc; see CONTRIBUTING.md for the rules.
"""

from __future__ import annotations

import asyncio
from abc import abstractmethod
from collections.abc import Generator
from typing import Any


class Listener:
    """Receives the result of a `PendingResult`."""

    @abstractmethod
    def on_result(self, result: Any) -> None:
        """`result` is an exception if the request has failed."""


class PendingResult:
    """A result for one receiver, which either listens or awaits."""

    def __init__(self) -> None:
        self.is_done = False
        self._result: Any = None
        self._listener: Listener | None = None

    def listen(self, listener: Listener) -> None:
        """Pass the result to `listener` as soon as it is known, which may be before this call returns."""
        assert self._listener is None, "a result has only one receiver"
        if self.is_done:
            listener.on_result(self._take())
        else:
            self._listener = listener

    def settle(self, result: Any) -> None:
        """Set the result, or the exception with which the request has failed, and call the listener."""
        assert not self.is_done
        self.is_done = True
        listener, self._listener = self._listener, None
        if listener is None:
            self._result = result
            return
        try:
            listener.on_result(result)
        except Exception as error:  # a bug in the listener must not fail the code that has the result
            asyncio.get_running_loop().call_exception_handler({"message": "a listener failed", "exception": error})

    def result_or_self(self) -> Any:
        """Return or raise the result if it is known. Otherwise, return this object."""
        if not self.is_done:
            return self
        if isinstance(self._result, Exception):
            raise self._take()
        return self._take()

    def _take(self) -> Any:
        result, self._result = self._result, None  # an exception's traceback may refer back to this object
        return result

    def __await__(self) -> Generator[Any, None, Any]:
        future = asyncio.get_running_loop().create_future()
        self.listen(_FutureListener(future))
        return future.__await__()


class _FutureListener(Listener):
    def __init__(self, future: asyncio.Future[Any]) -> None:
        self._future = future

    def on_result(self, result: Any) -> None:
        if self._future.cancelled():
            return
        if isinstance(result, Exception):
            self._future.set_exception(result)
        else:
            self._future.set_result(result)
