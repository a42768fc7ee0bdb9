"""Retries transaction requests on behalf of clients that never do (T1).

KafkaJS sends AddOffsetsToTxn, TxnOffsetCommit and EndTxn once, and after a failed EndTxn its producer is unusable. It
keeps a connection to each broker, so its request may arrive on one that has been idle since before the transaction
began. Such a request is refused, because it looks like a delayed duplicate.
"""

from __future__ import annotations

import asyncio
from typing import TypeVar

from flyq.kafka.handlers.transaction_common import RETRY, transaction_code
from flyq.kafka.session import Call
from flyq.model.errors import FlyqError, TransactionNotReady
from flyq.model.messages.core import Message
from flyq.model.messages.transaction import TransactionOffsetsRequest, TransactionRequest

R = TypeVar("R", bound=Message)

LAST_VERSION = 1
"""The highest version of these APIs that KafkaJS uses. Clients of later versions retry by themselves."""
HOLD_SECONDS = 0.25
"""The wait before a retry. A client closes the connection of a request that it abandons, and the end of the stream
arrives just after the delayed request."""
RETRY_SECONDS = 10.0
"""No attempt begins later than this, so that the response precedes the client's timeout of 30 seconds."""


async def run_with_retries(call: Call, message: TransactionRequest, response: type[R]) -> R:
    """Like `Call.run`, but repeat the request after a temporary error, unless it may be a delayed duplicate."""
    loop, peer = asyncio.get_running_loop(), call.peer
    seen, deadline, unconfirmed = peer.seen_index, loop.time() + RETRY_SECONDS, False
    while True:
        try:
            return await call.run(message, response)
        except FlyqError as error:
            is_stale = isinstance(error, TransactionNotReady)
            if call.version > LAST_VERSION or transaction_code(call, error) is not RETRY or loop.time() > deadline:
                raise
            if is_stale and not _explains_refusal(call, message, unconfirmed):
                raise
            await asyncio.sleep(HOLD_SECONDS)
            if call.session.disconnected or _has_newer_connection(call, message.transactional_id, seen):
                raise
            if not is_stale:  # the client has seen no response, so the next attempt is checked as this one was
                peer.seen_index, unconfirmed = seen, True


def _explains_refusal(call: Call, message: TransactionRequest, unconfirmed: bool) -> bool:
    """Return whether a current request has a reason to come here after the transaction has changed elsewhere.

    `unconfirmed` says that an earlier attempt may have made that change.
    """
    image = call.broker.image
    state = image.transactions.get(message.transactional_id)
    if state is None or image.groups is None:
        return False
    is_offsets = isinstance(message, TransactionOffsetsRequest)
    key = message.group if isinstance(message, TransactionOffsetsRequest) else message.transactional_id
    partition = image.groups.partition_of(key)
    if partition.coordinator != call.broker.broker_id:
        return False
    # A group's coordinator sees neither the start of a producer nor its aborts, which both refuse earlier offsets.
    is_first_of_group = is_offsets and key not in state.groups
    return unconfirmed or is_first_of_group or call.session.coordinator_has_changed(partition)


def _has_newer_connection(call: Call, transactional_id: bytes, seen: int) -> bool:
    """Return whether the producer has continued on another connection to this broker."""
    peers = (connection.peer for connection in call.broker.registry.connections)
    return any(
        peer is not call.peer and peer.transactional_id == transactional_id and peer.seen_index > seen for peer in peers
    )
