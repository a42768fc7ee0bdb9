"""A request and its reply as handlers see them, free of sockets."""

from __future__ import annotations

from asyncio import Future
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, TypeAlias

import msgspec

from flyq.host.clock import stopwatch
from flyq.host.filesystem import Buffer
from flyq.model.messages.core import Message
from flyq.model.security import ANONYMOUS, Operation, Session
from flyq.protocol.apis import Api


class Peer(msgspec.Struct):
    """Who is at the other end. `host` and `port` are the address that the client dialed: what a broker tells it in
    metadata when nothing else is configured. `principal` is set by the connection and kept through forwarding.
    `forward`: what it asks of partitions that another broker leads is passed on to that one, if this came from no
    broker itself. `scopes`: operations that the token is good for by which it logged in; none = all of its rights.
    `session`: how it has shown who it is. `binding`: the name and bytes that both ends know of their TLS connection.
    `login`: one that is under way belongs to the handler of `authenticate`."""

    remote: str = ""
    host: str = ""
    port: int = 0
    principal: str = ANONYMOUS
    client_id: str = ""
    forward: bool = True
    scopes: tuple[Operation, ...] = ()
    session: Session | None = None
    binding: tuple[str, bytes] | None = None
    login: Any = None

    def enter(self, session: Session) -> None:
        """It has shown who it is."""
        self.principal, self.scopes, self.session = session.principal, session.scopes, session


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


class Reply(msgspec.Struct, frozen=True):
    """The answer; the payload's buffers are sent one behind the other without being joined. `settled`: the request's
    own payload is still in use until this future is done, so its bytes count as request memory until then (I18); None =
    it is free now."""

    message: Message
    payload: Sequence[Buffer] = ()
    settled: Future[Any] | None = None


Handler: TypeAlias = Callable[[Request], Reply | Awaitable[Reply | None] | None]
"""Called on the event loop in order of arrival per connection; what must keep that order (the append) happens before
it returns. None = no answer (acks=0): at once when the request is done with, awaited while its payload is in use. A
`FlyqError` becomes an error frame."""
