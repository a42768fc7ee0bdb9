"""Wakes a librdkafka producer that stalls between AddOffsetsToTxn and TxnOffsetCommit.

Since version 2.10, librdkafka stops a broker's thread once Metadata omits the broker, but keeps that broker cached as a
group's coordinator. `send_offsets_to_transaction` then waits for a connection that nothing opens, even if the broker
returns, and ignores its timeout. The client looks for the coordinator again only when one of its connections opens or
closes. So if no offsets follow AddOffsetsToTxn, the broker closes the connection that sent it. The client reconnects at
once and its transaction continues, so closing the connection of a client that was only slow does no harm.

Version 2.16 also stops the threads when all brokers are down. If the stall outlasts the connection, `silent_producers`
takes over.
"""

from __future__ import annotations

import asyncio
import dataclasses
import inspect
import logging
from collections.abc import Awaitable

from flyq.kafka.api import Api
from flyq.kafka.codec import decode
from flyq.kafka.replies import Body, Result
from flyq.kafka.session import Call
from flyq.kafka.tables.produce import InitProducerIdRequest
from flyq.kafka.tables.transactions import AddOffsetsToTxnRequest, AddOffsetsToTxnResponse, EndTxnRequest
from flyq.kafka.wire import Reader

_log = logging.getLogger("flyq.kafka")

CHECK_SECONDS = 1.1
"""Longer than the one second that librdkafka leaves between two lookups of a coordinator."""
_LIBRDKAFKA_VERSION = 0
"""The only version of AddOffsetsToTxn that librdkafka sends. It identifies the library better than the software name,
which bindings replace. KafkaJS, whose commit fails if the connection closes under it, sends version 1."""


def with_stall_detection(api: Api) -> Api:
    """Return `api`, extended to start or end the wait for offsets if its requests do so."""
    if api.request not in (AddOffsetsToTxnRequest, EndTxnRequest, InitProducerIdRequest):
        return api

    def serve(call: Call, reader: Reader) -> Result:
        call.session.cancel_stall_check()
        if api.request is not AddOffsetsToTxnRequest or call.version != _LIBRDKAFKA_VERSION:
            return api.serve(call, reader)
        request = decode(AddOffsetsToTxnRequest, call.version, call.flexible, reader.data[reader.position :])
        result = api.serve(call, reader)
        assert inspect.isawaitable(result)
        return _watch_if_accepted(call, request, result)

    return dataclasses.replace(api, serve=serve)


async def _watch_if_accepted(call: Call, request: AddOffsetsToTxnRequest, result: Awaitable[Body]) -> Body:
    body = await result
    if body and not decode(AddOffsetsToTxnResponse, call.version, call.flexible, memoryview(body[0])).error_code:
        _schedule_check(call, request, call.broker.image.index, None)
    return body


def _schedule_check(call: Call, request: AddOffsetsToTxnRequest, since: int, coordinator: int | None) -> None:
    loop = asyncio.get_running_loop()
    call.session.stall_check = loop.call_later(CHECK_SECONDS, _check, call, request, since, coordinator)


def _check(call: Call, request: AddOffsetsToTxnRequest, since: int, previous_coordinator: int | None) -> None:
    """Close the connection unless the transaction got offsets of the group after the Raft index `since`."""
    session, image, group = call.session, call.broker.image, request.group_id.encode()
    session.stall_check = None
    state = image.transactions.get(request.transactional_id.encode())
    arrived = state and any(key[0] == group and offset.index > since for key, offset in state.offsets.items())
    if arrived or image.groups is None:
        return
    if state is not None:
        call.broker.silent_producers.watch(state, asyncio.get_running_loop().time())
    if session.disconnect is None:
        return
    coordinator = image.groups.partition_of(group).coordinator
    if coordinator not in call.nodes():
        coordinator = None
    # Closing the connection causes only one lookup. Wait until that lookup can succeed, and until any that failed
    # is too old to suppress it.
    if coordinator is None or coordinator != previous_coordinator:
        _schedule_check(call, request, since, coordinator)
        return
    _log.info(
        "connection from %s closed: no offsets followed AddOffsetsToTxn, so transactional id %r may be waiting for a "
        "former coordinator of group %r",
        call.peer.remote,
        request.transactional_id,
        request.group_id,
    )
    session.disconnect()
