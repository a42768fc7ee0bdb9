"""The interface that the client requires of a broker connection."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Protocol, TypeAlias

from flyq.client.cluster.bootstrap import Address
from flyq.host.filesystem import Buffer
from flyq.model.errors import FlyqError
from flyq.model.messages.core import ApiVersionsResponse, Message
from flyq.net.client_throttle import ClientThrottle
from flyq.protocol.apis import Api


class Connection(Protocol):
    """An open broker connection, implemented by `flyq.net.client.ClientConnection`.

    Attributes:
        hello: The broker's handshake message.
        closed: Completes when the connection is closed.
        last_received: The event loop time at which data last arrived.
        on_refusal: Called with errors of requests that expect no response (`acks=0`).
        throttle: The quota limits that the broker has reported.
    """

    hello: ApiVersionsResponse
    is_closed: bool
    closed: asyncio.Future[None]
    last_received: float
    throttle: ClientThrottle
    on_refusal: Callable[[FlyqError], None] | None

    @property
    def is_closing(self) -> bool:
        """Whether the connection is broken or closing."""
        ...

    @property
    def unsent(self) -> int:
        """The number of bytes that the socket has not accepted yet."""
        ...

    def start_call(
        self,
        api: Api,
        message: Message,
        payload: Sequence[Buffer] = (),
        *,
        expect_reply: bool = True,
        on_done: Callable[[asyncio.Future[tuple[Message, memoryview]]], None] | None = None,
    ) -> asyncio.Future[tuple[Message, memoryview]]:
        """Send a request and return a future for the response. If no reply is expected, it is already done.

        `on_done` is called with the future as soon as the response is read, or after the connection is lost.
        """
        ...

    async def drain(self) -> None:
        """Wait until the socket accepts more data."""
        ...

    async def wait_until_read(self) -> None:
        """Wait until the broker has read all requests sent with `expect_reply=False`, or the connection is closed."""
        ...

    async def aclose(self) -> None:
        """Close the connection. In-flight requests fail with `ConnectionLost`."""
        ...

    def abort(self) -> None:
        """Close immediately, discarding unsent data."""
        ...


def is_receiving(connection: Connection) -> bool:
    """Whether a response has partly arrived. A program's own `Connection` need not report that."""
    return getattr(connection, "has_partial_frame", False)


Connector: TypeAlias = Callable[[Address], Awaitable[Connection]]
