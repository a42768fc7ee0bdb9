"""A handler's `producer` argument, which reports each send to the attempt's `TrackedSends`.

This module is not compiled, because `inspect` and `unittest.mock` recognize only Python's own coroutines.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from datetime import timedelta
from typing import Any, Protocol

import msgspec

from flyq.client.arguments import checked, to_ms
from flyq.client.producer.producer import Producer, marked_as_coroutine_function
from flyq.client.serialization import Record


class _Call(Protocol):
    """See `sends.SendCall`."""

    def try_at_once(self) -> Any: ...

    async def run(self) -> Any: ...


class _Sends(Protocol):
    """See `sends.TrackedSends`."""

    def call(self, send: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any: ...

    def send_record(self, topic: Any, value: Any, key: Any, headers: Any, partition: Any, timestamp: Any) -> Any: ...

    def expect(self, send: Any, args: tuple[Any, ...], kwargs: dict[str, Any] | None) -> Coroutine[Any, Any, Any]: ...

    def expect_record(self, record: Record) -> Coroutine[Any, Any, Any]: ...

    def raise_failures(self) -> None: ...


async def complete_send(call: _Call) -> Any:
    return call.try_at_once() or await call.run()


complete_send.__qualname__ = "Producer.send"  # for the warning about a coroutine that was never awaited


class _Proxy(msgspec.Struct, eq=False, dict=True, weakref=True):
    _producer: Any
    _sends: _Sends

    __repr__ = object.__repr__

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_producer"), name)

    def send_nowait(self, *args: Any, **kwargs: Any) -> Any:
        return self._sends.call(self._producer.send_nowait, args, kwargs)


class TrackedProducer(_Proxy):
    """Stands for a `flyq.Producer`. Its methods are not `async def`, so that they notice a missing `await`."""

    @marked_as_coroutine_function
    def send(
        self,
        topic: str,
        value: Any = None,
        *,
        key: Any = None,
        headers: Any = None,
        partition: Any = None,
        timestamp: Any = None,
    ) -> Coroutine[Any, Any, Any]:
        return self._sends.expect_record((topic, value, key, headers, partition, timestamp))

    @marked_as_coroutine_function
    def send_and_wait(self, *args: Any, **kwargs: Any) -> Coroutine[Any, Any, Any]:
        return self._sends.expect(self._producer.send_and_wait, args, kwargs)

    @marked_as_coroutine_function
    def send_many(self, *args: Any, **kwargs: Any) -> Coroutine[Any, Any, Any]:
        return self._sends.expect(self._producer.send_many, args, kwargs)

    @checked
    async def flush(self, timeout_ms: int | timedelta | None = None) -> None:
        if not isinstance(self._producer, Producer):  # in a child process, the parent's proxy raises
            await self._producer.flush(timeout_ms)
            return
        await self._producer._writer.flush(to_ms(timeout_ms))
        self._sends.raise_failures()


class BlockingTrackedProducer(_Proxy):
    """Stands for a `flyq.sync.Producer`."""

    def send(
        self,
        topic: str,
        value: Any = None,
        *,
        key: Any = None,
        headers: Any = None,
        partition: Any = None,
        timestamp: Any = None,
    ) -> Any:
        return self._sends.send_record(topic, value, key, headers, partition, timestamp)

    def send_many(self, *args: Any, **kwargs: Any) -> Any:
        return self._sends.call(self._producer.send_many, args, kwargs)

    @checked
    def flush(self, timeout_ms: int | timedelta | None = None) -> None:
        self._producer._wait_for_outcomes(timeout_ms)
        self._sends.raise_failures()
