"""Call a broker service for a Kafka request, and wait for its response."""

from __future__ import annotations

from typing import TypeVar

import msgspec

from flyq.kafka.session import Call
from flyq.model.messages.core import ListOffsetsRequest, ListOffsetsResponse, Message, OffsetQuery, OffsetResult
from flyq.model.request import Reply
from flyq.protocol.apis import LIST_OFFSETS
from flyq.protocol.request import Request

R = TypeVar("R", bound=Message)


async def run_service(call: Call, message: Message, response: type[R]) -> R:
    """Like `Call.check_and_execute`, but wait for the response and return it."""
    result = call.check_and_execute(message)
    reply = result if result is None or isinstance(result, Reply) else await result
    assert reply is not None and isinstance(reply.message, response)
    return reply.message


async def offsets_at_leaders(call: Call, queries: list[OffsetQuery]) -> list[OffsetResult]:
    """Look up offsets with the client's permissions, also in partitions that other brokers lead."""
    message, peer = (
        ListOffsetsRequest(queries, read_uncommitted=True),
        msgspec.structs.replace(call.peer, forward=True),
    )
    result = call.broker.handle(Request(LIST_OFFSETS, LIST_OFFSETS.max_version, 0, message, memoryview(b""), peer))
    reply = result if result is None or isinstance(result, Reply) else await result
    assert reply is not None and isinstance(reply.message, ListOffsetsResponse)
    return reply.message.partitions
