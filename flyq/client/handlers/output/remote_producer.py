"""Lets a handler in a thread or a child process use a producer that belongs to the run's event loop."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable, Generator, Mapping
from datetime import timedelta
from threading import get_ident
from typing import Any, NamedTuple

from flyq.client.arguments import to_seconds
from flyq.client.coroutines import start_returned, wait_for_started
from flyq.client.events import log
from flyq.client.handlers.call import Sends
from flyq.client.handlers.output.sends import TrackedSends
from flyq.client.producer.batch import Delivery
from flyq.client.producer.results import SendResults
from flyq.client.records import RecordMetadata
from flyq.client.serialization import as_sequence
from flyq.model.errors import FlyqError


class Request(NamedTuple):
    """A call of a producer's method, or a wait for a delivery.

    Attributes:
        delivery: The number of that delivery. With the method "checked", that of a `SendResults` that was checked.
        is_from_pool: Whether another thread than the handler's makes the call.
    """

    method: str
    args: tuple[Any, ...] = ()
    kwargs: dict[str, Any] = {}  # noqa: RUF012
    delivery: int | None = None
    is_from_pool: bool = False


class ProducerServer:
    """Serves the requests of one attempt, in the event loop."""

    def __init__(self, sends: Sends) -> None:
        self._sends = sends
        self._producer = sends.producer
        self._results: list[Any] = []

    async def serve(self, request: Request) -> Any:
        if request.delivery is not None:
            result = self._results[request.delivery]
            return result.first_error if request.method == "checked" else await _outcome(result, *request.args)
        member = getattr(self._producer, request.method)
        try:
            result = member(*request.args, **request.kwargs) if callable(member) else member
            if inspect.iscoroutine(result):
                result = await result
        except FlyqError as error:
            if request.is_from_pool and request.method in ("send", "send_nowait") and type(self._sends) is TrackedSends:
                self._sends.add_refusal(error)
            raise
        if not isinstance(result, Delivery | SendResults):
            return result
        self._results.append(result)
        number = len(self._results) - 1
        return number if isinstance(result, Delivery) else (number, result)


async def _outcome(delivery: Delivery, timeout: float | None) -> RecordMetadata | FlyqError | None:
    try:
        async with asyncio.timeout(timeout):
            return await delivery
    except FlyqError as error:
        return error
    except TimeoutError:
        return None


class RemoteProducer:
    """Has the sending methods of `flyq.sync.Producer`. `request` blocks until a `ProducerServer` has responded."""

    def __init__(self, request: Callable[[Request], Any]) -> None:
        self.thread: int | None = get_ident()
        """That of the handler."""
        self._request = request
        self._failed_results: dict[int, SendResults] = {}
        self._callbacks: list[tuple[RemoteDelivery, Callable[[RemoteDelivery], object]]] = []

    def __getattr__(self, name: str) -> Any:
        if name not in ("settings", "is_closed", "buffered_bytes"):
            raise AttributeError(f"a handler's producer has no attribute {name!r}")
        return self._request(Request(name))

    def send_nowait(self, topic: str, value: Any = None, **options: Any) -> RemoteDelivery:
        return RemoteDelivery(self, self._send("send_nowait", topic, value, options))

    def send(self, topic: str, value: Any = None, **options: Any) -> RemoteDelivery:
        return RemoteDelivery(self, self._send("send", topic, value, options))

    def send_and_wait(self, topic: str, value: Any = None, **options: Any) -> Any:
        return self._send("send_and_wait", topic, value, options)

    def _send(self, method: str, topic: str, value: Any, options: dict[str, Any]) -> Any:
        return self._request(Request(method, (topic, value), options, is_from_pool=get_ident() != self.thread))

    def send_many(self, topic: str, records: Any, **options: Any) -> Any:
        # A generator is application code, which must not run in the event loop.
        records = records if isinstance(records, Mapping) else as_sequence(records)
        number, results = self._send("send_many", topic, records, options)
        if results._peek_error() is not None:
            self._failed_results[number] = results
        return results

    def room(self, size: int = 1) -> None:
        self._request(Request("room", (size,)))

    def flush(self, timeout_ms: int | timedelta | None = None) -> None:
        self._request(Request("flush", (timeout_ms,)))
        self.run_callbacks()

    def after_return(self) -> None:
        """Complete the handler's call. A child process has checked only copies of its results."""
        self.run_callbacks()
        for number, results in self._failed_results.items():
            if results._is_checked:
                self._request(Request("checked", delivery=number))

    def run_callbacks(self) -> None:
        """Wait for the deliveries that have callbacks, and call those."""
        while self._callbacks:
            delivery, callback = self._callbacks.pop(0)
            delivery.exception()
            try:
                start_returned(callback(delivery), "a delivery callback")
            except Exception:
                log.exception("a delivery callback failed")


class AsyncRemoteProducer:
    """Has the sending methods of `flyq.Producer`. They block the event loop, which serves only this handler."""

    def __init__(self, blocking: RemoteProducer) -> None:
        self._blocking = blocking

    def __getattr__(self, name: str) -> Any:
        member = getattr(self._blocking, name)

        async def call(*args: Any, **kwargs: Any) -> Any:
            result = member(*args, **kwargs)
            if name == "flush":
                await wait_for_started()  # the loop stops when the handler returns
            return result

        return call if callable(member) and name != "send_nowait" else member


class RemoteDelivery:
    """Has the methods of both kinds of `Delivery`."""

    def __init__(self, producer: RemoteProducer, number: int) -> None:
        self._producer = producer
        self._number = number
        self._outcome: RecordMetadata | FlyqError | None = None

    def _wait(self, timeout: float | timedelta | None) -> RecordMetadata | FlyqError | None:
        if self._outcome is None:
            self._outcome = self._producer._request(Request("wait", (to_seconds(timeout),), delivery=self._number))
        return self._outcome

    @property
    def done(self) -> bool:
        return self._wait(0) is not None

    def exception(self, timeout: float | timedelta | None = None) -> FlyqError | None:
        if (outcome := self._wait(timeout)) is None:
            raise TimeoutError("the record was not acknowledged in time; it may still be delivered")
        return outcome if isinstance(outcome, FlyqError) else None

    def result(self, timeout: float | timedelta | None = None) -> RecordMetadata:
        if (error := self.exception(timeout)) is not None:
            raise error
        assert isinstance(self._outcome, RecordMetadata)
        return self._outcome

    def add_done_callback(self, callback: Callable[[RemoteDelivery], object]) -> None:
        self._producer._callbacks.append((self, callback))

    def __await__(self) -> Generator[None, None, RecordMetadata]:
        yield from ()
        return self.result()
