"""The one seam between the client's shells and a socket: what they need of a connection."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Protocol, TypeAlias

from flyq.client.cluster.bootstrap import Address
from flyq.host.filesystem import Buffer
from flyq.model.errors import FlyqError
from flyq.model.messages.core import ApiVersionsResponse, Message
from flyq.protocol.apis import Api


class Connection(Protocol):
    """An open connection; `flyq.net.client.ClientConnection` is the real one. `hello` is what the broker said
    first; `closed` is done when the connection is gone; `last_received` is when bytes last came (the loop's clock);
    `on_refusal` is told of errors of requests that have no answer (acks=0); before `throttled_until` (the loop's clock)
    the broker wants to be asked nothing: a quota is used up."""

    hello: ApiVersionsResponse
    is_closed: bool
    closed: asyncio.Future[None]
    last_received: float
    throttled_until: float
    on_refusal: Callable[[FlyqError], None] | None

    @property
    def is_closing(self) -> bool:
        """Is it broken, or being closed? Nothing is sent any more."""
        ...

    def start_call(
        self, api: Api, message: Message, payload: Sequence[Buffer] = (), *, expect_reply: bool = True
    ) -> asyncio.Future[tuple[Message, memoryview]]:
        """Send a request; the future holds the answer, or a `FlyqError`. Without `expect_reply` it is done at once."""
        ...

    async def drain(self) -> None:
        """Wait until the socket takes more."""
        ...

    async def aclose(self) -> None:
        """Close; calls under way end in `ConnectionLost`."""
        ...

    def abort(self) -> None:
        """Close at once, without sending what waits."""
        ...


Connector: TypeAlias = Callable[[Address], Awaitable[Connection]]
