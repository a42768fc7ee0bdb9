"""A decoded request of FlyQ's native protocol, and the interface of its handler."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Generic, TypeAlias

import msgspec

from flyq.host.clock import stopwatch
from flyq.model.request import Peer as Peer
from flyq.model.request import Q_co, ServiceResult
from flyq.model.request import Reply as Reply
from flyq.protocol.apis import Api


class Stages:
    """Measures how long each stage of a request takes."""

    __slots__ = ("_last_mark", "seconds")

    def __init__(self, received: float) -> None:
        self._last_mark = received
        self.seconds: dict[str, float] = {}

    def mark(self, stage: str) -> None:
        """End a stage and record the time since the previous mark. An empty name discards that time."""
        now = stopwatch()
        if stage:
            self.seconds[stage] = now - self._last_mark
        self._last_mark = now


class Request(msgspec.Struct, Generic[Q_co], frozen=True):
    """A decoded request.

    Attributes:
        payload: The raw bytes after the message, such as record batches. The request owns this buffer, so it stays
            valid and may be modified.
        stages: Set if the request is sampled for latency metrics.
        broker: For a request about one broker's own state, the ID of that broker. None means the broker that
            received the request.
    """

    api: Api
    version: int
    correlation_id: int
    message: Q_co
    payload: memoryview
    peer: Peer
    stages: Stages | None = None
    broker: int | None = None


Handler: TypeAlias = Callable[[Request[Any]], ServiceResult[Any]]
"""Called on the event loop, in each connection's order of arrival.

Work that must keep this order, such as an append, has to happen before the handler returns. To send no response
(acks=0), the handler returns None or, if it is still using the request's payload, an awaitable that yields None once
the payload is released. A raised `FlyqError` becomes an error frame.
"""
