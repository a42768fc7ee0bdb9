"""Retries transaction requests on behalf of clients that never do (T1).

KafkaJS sends AddOffsetsToTxn, TxnOffsetCommit and EndTxn once, and after a failed EndTxn its producer is unusable. It
keeps a connection to each broker, so its request may arrive on one that has been idle since before the transaction
began. Such a request is refused, because it looks like a delayed duplicate.
"""

from __future__ import annotations

import asyncio
from typing import TypeVar

from flyq.kafka.handlers.transaction_common import RETRY, transaction_code
from flyq.kafka.services import run_service
from flyq.kafka.session import Call
from flyq.metadata.image.group_image import OffsetsPartition
from flyq.model.errors import FlyqError, TransactionNotReady
from flyq.model.messages.core import Message
from flyq.model.messages.transaction import TransactionOffsetsRequest, TransactionRequest

R = TypeVar("R", bound=Message)

LAST_VERSION = 1
"""The highest version of these APIs that KafkaJS uses. librdkafka and later versions retry by themselves."""
BACKOFF_SECONDS = 0.25
"""The wait before a retry. Most clients close the connection of a request that they abandon, and after a stall the end
of the stream arrives just after the delayed request."""
RETRY_SECONDS = 10.0
"""No attempt begins later than this, so that the response precedes the client's timeout of 30 seconds."""


def retries_by_itself(call: Call) -> bool:
    """Return whether the client is known to repeat its transaction requests, which rules out KafkaJS."""
    return call.version > LAST_VERSION or call.session.is_librdkafka


async def run_with_retries(call: Call, message: TransactionRequest, response: type[R]) -> R:
    """Like `run_service`, but repeat the request after a temporary error, unless it may be a delayed duplicate."""
    session, is_stale = call.session, False
    try:
        if retries_by_itself(call):
            return await run_service(call, message, response)
        return await _retry(call, message, response)
    except TransactionNotReady:
        is_stale = True
        raise
    finally:
        if not is_stale:
            call.broker.served_ids.add(message.transactional_id, call.peer.seen_index)
        if isinstance(message, TransactionOffsetsRequest):
            session.offsets_refused = is_stale
        if (partition := _coordinated_partition(call, message)) is not None:
            session.coordinator_epochs[partition.number] = partition.leader_epoch


async def _retry(call: Call, message: TransactionRequest, response: type[R]) -> R:
    loop, peer = asyncio.get_running_loop(), call.peer
    seen, deadline, may_have_applied = peer.seen_index, loop.time() + RETRY_SECONDS, False
    while True:
        try:
            return await run_service(call, message, response)
        except FlyqError as error:
            is_stale = isinstance(error, TransactionNotReady)
            if transaction_code(call, error) is not RETRY or loop.time() > deadline:
                raise
            if is_stale and not _explains_refusal(call, message, may_have_applied):
                raise
            await asyncio.sleep(BACKOFF_SECONDS)
            if call.session.disconnected or call.broker.served_ids.last_index(message.transactional_id) > seen:
                raise  # the client has abandoned this connection
            if not is_stale:  # the client has seen no response, so the next attempt is checked as this one was
                peer.seen_index, may_have_applied = seen, True


def _explains_refusal(call: Call, message: TransactionRequest, may_have_applied: bool) -> bool:
    """Return whether a current request has a reason to come here after the transaction has changed elsewhere.

    `may_have_applied` says that an earlier attempt may have made that change.
    """
    partition = _coordinated_partition(call, message)
    # After a refusal, the client aborts. That abort would refuse the next offsets too, and so on without end.
    follows_refusal = isinstance(message, TransactionOffsetsRequest) and call.session.offsets_refused
    return partition is not None and (
        may_have_applied or follows_refusal or call.session.coordinator_has_changed(partition)
    )


def _coordinated_partition(call: Call, message: TransactionRequest) -> OffsetsPartition | None:
    """Return the offsets partition of the request's group or transactional id, if this broker is its coordinator."""
    groups = call.broker.image.groups
    key = message.group if isinstance(message, TransactionOffsetsRequest) else message.transactional_id
    partition = None if groups is None else groups.partition_of(key)
    return partition if partition is not None and partition.coordinator == call.broker.broker_id else None
