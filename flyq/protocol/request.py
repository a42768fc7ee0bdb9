"""A decoded native request and the interface of its handler."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TypeAlias

import msgspec

from flyq.host.clock import stopwatch
from flyq.model.messages.core import Message
from flyq.model.request import Peer as Peer
from flyq.model.request import Reply as Reply
from flyq.protocol.apis import Api


class Stages:
    """Where the time of a request goes. `mark` ends a stage; what it tells is the time since the one before."""

    __slots__ = ("_at", "seconds")

    def __init__(self, received: float) -> None:
        self._at = received
        self.seconds: dict[str, float] = {}

    def mark(self, stage: str) -> None:
        """The stage is over; an empty name: something that is no stage."""
        now = stopwatch()
        if stage:
            self.seconds[stage] = now - self._at
        self._at = now


class Request(msgspec.Struct, frozen=True):
    """One request. `payload` belongs to the request: it stays valid and may be written to. `stages`: its time is
    measured; only a few are. `broker`: who is to answer a question about brokers themselves; None = the one that is
    asked."""

    api: Api
    version: int
    correlation_id: int
    message: Message
    payload: memoryview
    peer: Peer
    stages: Stages | None = None
    broker: int | None = None


Handler: TypeAlias = Callable[[Request], Reply | Awaitable[Reply | None] | None]
"""Called on the event loop in order of arrival per connection; what must keep that order (the append) happens before
it returns. None = no answer (acks=0): at once when the request is done with, awaited while its payload is in use. A
`FlyqError` becomes an error frame."""
