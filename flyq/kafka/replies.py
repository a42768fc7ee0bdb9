"""What the handler of a Kafka API returns: an encoded response, or the means to get one.

Release builds compile this module with mypyc; see CONTRIBUTING.md for the rules.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, TypeAlias

from flyq.host.filesystem import Buffer
from flyq.kafka.session import Call
from flyq.model.errors import FlyqError
from flyq.model.request import R_co, Reply, ServiceResult
from flyq.net.eager_future import EagerFuture, outcome

Body: TypeAlias = list[Buffer] | None
"""An encoded response without its header, or None if the request has no response."""


class PendingReply:
    """A response that can be encoded once a service's `future` is done. See `when_replied`."""

    __slots__ = ("call", "future", "refuse", "respond")

    def __init__(
        self,
        future: asyncio.Future[Any],
        call: Call,
        respond: Callable[[Call, Reply[Any]], Body],
        refuse: Callable[[Call, FlyqError], Body] | None,
    ) -> None:
        self.future = future
        self.call = call
        self.respond = respond
        self.refuse = refuse

    def encode(self) -> Body | Exception:
        """Return the response, or the exception that prevents one."""
        try:
            if type(reply := outcome(self.future)) is Reply:
                return self.respond(self.call, reply)
            assert isinstance(reply, Exception)
            return self.refuse(self.call, reply) if self.refuse is not None and isinstance(reply, FlyqError) else reply
        except Exception as error:
            return error


Result: TypeAlias = Body | PendingReply | Awaitable[Body]


def when_replied(
    call: Call,
    result: ServiceResult[R_co],
    respond: Callable[[Call, Reply[R_co]], Body],
    refuse: Callable[[Call, FlyqError], Body] | None = None,
) -> Result:
    """Encode a service's reply as soon as it is available, without creating an asyncio task for that.

    `refuse`, if given, encodes the response if the service fails.
    """
    if isinstance(result, EagerFuture):
        return PendingReply(result, call, respond, refuse)
    if isinstance(result, Reply):
        return respond(call, result)
    assert result is not None
    return PendingReply(asyncio.ensure_future(result), call, respond, refuse)
