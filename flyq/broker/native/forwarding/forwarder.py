"""Forwards requests to partition leaders, with the client's principal.

A request is split into parts, one per leader; `positions` are the indexes of a part's partitions in the request. This
broker handles its own part. The others are sent immediately and in request order, one FORWARD call each, and the
responses are merged. The receiver authorizes the request again and never forwards it, so brokers with different
metadata cannot form a loop.

An unreachable leader gives `NotAvailable` (nothing was done). A write without a response gives `RequestTimedOut` with
`outcome: unknown` in its details.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from itertools import accumulate
from typing import Any

from msgspec.structs import replace

from flyq.broker.cluster.cluster_consensus import Calls
from flyq.broker.native.forwarding.codec import decode_forwarded, encode_forwarded
from flyq.broker.native.forwarding.fetch import ForwardedFetch, ForwardedFetches
from flyq.broker.native.forwarding.split import (
    LEADER_APIS,
    NAMED_BROKER_APIS,
    PartialResponse,
    PositionsByBroker,
    check_response,
    error_response,
    group_by_leader,
    merge,
    select_partitions,
)
from flyq.broker.services.context import BrokerContext
from flyq.broker.services.writes.produce_message import check_sizes, join_buffers, select_payload
from flyq.host.filesystem import Buffer
from flyq.model.errors import (
    BrokerBusy,
    BrokerUnreachable,
    ConnectionLost,
    FlyqError,
    InvalidRequest,
    NotAvailable,
    OutcomeUnknown,
    RequestTimedOut,
    UnknownBroker,
)
from flyq.model.ids import PartitionId
from flyq.model.limits import MIB
from flyq.model.messages import core as m
from flyq.model.request import ServiceResult
from flyq.net.client_activity import ClientActivity, records_in
from flyq.protocol import apis
from flyq.protocol.codec import decode_message, encode_message
from flyq.protocol.request import Handler, Reply, Request
from flyq.replica.peers.calls import Method

MAX_FORWARDS_IN_FLIGHT = 2_000
"""The limit on client requests that are waiting for another broker. Further ones fail with `BrokerBusy`."""
RESERVED_FORWARDS = 200
"""The part of that limit which fetches cannot use, because they may wait for a long time."""
MAX_RECEIVED_BYTES = 64 * MIB
"""The limit on the total payload size of the requests in flight that other brokers have forwarded to this one."""
GRACE_SECONDS = 0.5
"""How long to wait for the leader beyond the request's timeout. Clients allow a longer grace period."""
DEFAULT_TIMEOUT_SECONDS = 10.0
"""The timeout for requests that specify none."""
NAMED_BROKER_TIMEOUT_SECONDS = 2.0
"""The timeout for requests about a specific broker. It is short, so that an unresponsive broker is reported early."""

_LogsRequest = Request[m.DescribeLogsRequest]
_LogsReply = Reply[m.DescribeLogsResponse]


class Forwarding:
    """Sends and receives forwarded requests. `handle` executes a request on this broker.

    Requests are processed in the order of the calls to `route` and `receive`, not in the order they are awaited.
    """

    def __init__(
        self,
        context: BrokerContext,
        calls: Calls,
        handle: Handler,
        response_size_limit: Callable[[], int],
    ) -> None:
        self._context = context
        self._calls = calls
        self._handle = handle
        self._broker_id = context.broker_id
        self._fetches = ForwardedFetches(self._broker_id, self._run_local, self._call_broker, response_size_limit)
        self._in_flight = 0
        self._received_bytes = 0
        self._waiting: dict[tuple[int, int], asyncio.Future[Any]] = {}
        """The fetches that peers have forwarded here and that are still waiting, by (peer, fetch id)."""

    def stop(self) -> None:
        """Complete the fetches that are waiting on other brokers, because this broker is stopping."""
        self._fetches.stop()

    # -- sending ------------------------------------------------------------------------------------------

    def is_local(self, request: Request) -> bool:
        """Return whether a request is known to need no other broker."""
        if request.api is apis.DESCRIBE_LOGS:
            return False
        message: Any = request.message
        for ref in message.partitions:  # noqa: SIM110 - a generator is slower, and this is the hot path
            if self._leader_of(ref.topic_id, ref.partition) != self._broker_id:
                return False
        return True

    def route(self, request: Request[Any]) -> ServiceResult:
        """Send a request of an API in `LEADER_APIS` to its leaders. Raises the handler's errors, or `BrokerBusy`."""
        if request.api is apis.DESCRIBE_LOGS:
            return self._route_logs(request)
        message: Any = request.message
        positions_by_broker = group_by_leader(message.partitions, self._leader_of)
        if positions_by_broker.keys() <= {self._broker_id}:
            return self._handle(request)
        if request.api is apis.LOOKUP and len(positions_by_broker) > 1:
            return self._handle(request)  # the responses of several leaders together could exceed a frame
        self._check_in_flight_limit(RESERVED_FORWARDS if request.api is apis.FETCH else 0)
        if request.api is apis.FETCH:
            return self._start_tracked(ForwardedFetch(self._fetches, request, positions_by_broker).run())
        if request.api is apis.PRODUCE:
            check_sizes(message, request.payload)
        return self._start_tracked(self._gather(request, self._start_parts(request, positions_by_broker)))

    async def forward_to_broker(self, request: Request, broker: int) -> Reply:
        """Forward a request to a specific broker.

        Raises that broker's error or `UnknownBroker`. Without a response, raises `BrokerUnreachable`, `RequestTimedOut`
        or `OutcomeUnknown`.
        """
        brokers = self._context.image().brokers
        if broker not in brokers:
            raise UnknownBroker(f"there is no broker {broker}; known brokers: {', '.join(map(str, sorted(brokers)))}")
        self._check_in_flight_limit()
        body = encode_forwarded(request, request.message)
        try:
            metadata, payload = await self._calls.call(
                broker, Method.FORWARD, body, timeout=NAMED_BROKER_TIMEOUT_SECONDS
            )
        except BrokerUnreachable:
            raise BrokerUnreachable(f"broker {broker} cannot be reached from broker {self._broker_id}") from None
        return Reply(decode_message(request.api.response, metadata), (payload,) if len(payload) else ())

    def _leader_of(self, topic_id: int, partition: int) -> int:
        """Return the leader. For an unknown or leaderless partition, return this broker, which reports the error."""
        state = self._context.image().partition(PartitionId(topic_id, partition))
        return self._broker_id if state is None or state.leader is None else state.leader

    def _check_in_flight_limit(self, reserved: int = 0) -> None:
        if self._in_flight >= MAX_FORWARDS_IN_FLIGHT - reserved:
            raise BrokerBusy(f"{self._in_flight} forwarded requests are already in flight; retry with backoff")

    def _start_tracked(self, coroutine: Any) -> asyncio.Task[Reply | None]:
        task: asyncio.Task[Reply | None] = asyncio.get_running_loop().create_task(coroutine, name="flyq-forward")
        self._in_flight += 1
        task.add_done_callback(self._on_task_done)
        return task

    def _on_task_done(self, _: object) -> None:
        self._in_flight -= 1

    def _start_parts(
        self, request: Request, positions_by_broker: PositionsByBroker
    ) -> list[tuple[list[int], Awaitable[PartialResponse]]]:
        """Start every part of the request before returning, so that later requests cannot overtake it."""
        loop = asyncio.get_running_loop()
        parts: list[tuple[list[int], Awaitable[PartialResponse]]] = []
        for broker, positions in positions_by_broker.items():
            if broker == self._broker_id:
                parts.append((positions, self._run_local(request, positions)))
            else:
                parts.append((positions, loop.create_task(self._forward_part(request, broker, positions))))
        return parts

    def _run_local(self, request: Request, positions: Sequence[int]) -> Awaitable[PartialResponse]:
        """Execute the local part of a request. A request-level error becomes an error for each of its partitions."""
        message: Any = request.message
        payload = request.payload
        if request.api is apis.PRODUCE:
            payload = join_buffers(select_payload(message, payload, positions) or [memoryview(bytearray())])
        loop = asyncio.get_running_loop()
        future: asyncio.Future[PartialResponse] = loop.create_future()
        try:
            result = self._handle(replace(request, message=select_partitions(message, positions), payload=payload))
        except FlyqError as error:
            future.set_result(error_response(request.api, message, positions, error))
            return future
        if result is not None and not isinstance(result, Reply):
            return loop.create_task(self._await_local(request, positions, result))
        future.set_result(_to_partial_response(result))
        return future

    async def _await_local(
        self, request: Request, positions: Sequence[int], result: Awaitable[Reply | None]
    ) -> PartialResponse:
        try:
            return _to_partial_response(await result)
        except FlyqError as error:
            return error_response(request.api, request.message, positions, error)

    async def _forward_part(self, request: Request, broker: int, positions: list[int]) -> PartialResponse:
        message: Any = request.message
        payload = select_payload(message, request.payload, positions) if request.api is apis.PRODUCE else ()
        timeout_ms = getattr(message, "timeout_ms", None)
        timeout = DEFAULT_TIMEOUT_SECONDS if timeout_ms is None else timeout_ms / 1000 + GRACE_SECONDS
        body = encode_forwarded(request, select_partitions(message, positions))
        return await self._call_broker(request, broker, positions, body, payload, timeout)

    async def _call_broker(
        self,
        request: Request[Any],
        broker: int,
        positions: Sequence[int],
        body: bytes,
        payload: Sequence[Buffer],
        timeout: float,
    ) -> PartialResponse:
        """Make one FORWARD call. A failure is returned as an error for each partition at `positions`."""
        api, message = request.api, request.message
        try:
            metadata, response_payload = await self._calls.call(broker, Method.FORWARD, body, payload, timeout=timeout)
            if not metadata and getattr(message, "acks", None) == 0:
                _count_unacknowledged(request, positions)
                return PartialResponse(())
            response: Any = decode_message(LEADER_APIS[api.key].response, metadata)
        except FlyqError as error:
            client_error = self._client_error(request, broker, error)
            self._context.metrics.forwarded(api.name, client_error.code)
            return error_response(api, message, positions, client_error)
        self._context.metrics.forwarded(api.name, 0)
        return check_response(
            api, message, positions, PartialResponse(response.partitions, (response_payload,)), broker
        )

    def _client_error(self, request: Request, broker: int, error: FlyqError) -> FlyqError:
        """Translate a failed call into an error that describes the client's request rather than the peer connection."""
        prefix = f"the leader, broker {broker}, "
        if isinstance(error, BrokerUnreachable):
            return NotAvailable(f"{prefix}cannot be reached from broker {self._broker_id}: {error.message}")
        if not isinstance(error, OutcomeUnknown | RequestTimedOut | ConnectionLost):
            return error
        if request.api in (apis.PRODUCE, apis.DELETE_RECORDS):
            return RequestTimedOut(
                f"{prefix}did not respond to broker {self._broker_id}; the request may have taken effect",
                {"outcome": "unknown"},
            )
        return NotAvailable(f"{prefix}did not respond to broker {self._broker_id}: {error.message}")

    async def _gather(
        self, request: Request, parts: list[tuple[list[int], Awaitable[PartialResponse]]]
    ) -> Reply | None:
        message: Any = request.message
        responses = [(positions, await part) for positions, part in parts]
        if getattr(message, "acks", None) == 0:
            return None
        response, payload = merge(request.api, len(message.partitions), responses)
        # A part that has timed out may still be using the request's payload.
        payload_released = [part.payload_released for _, part in responses if part.payload_released is not None]
        return Reply(response, payload, payload_released[0] if payload_released else None)

    # -- logs ---------------------------------------------------------------------------------------------

    def _route_logs(self, request: _LogsRequest) -> ServiceResult:
        """Describe a page of logs locally, then replace each row with the leader's, which is the most up to date."""
        reply = self._handle(request)
        if reply is None or isinstance(reply, Reply):
            return self._route_page(request, reply)
        return self._route_detailed(request, reply)

    async def _route_detailed(self, request: _LogsRequest, reply: Awaitable[_LogsReply | None]) -> Reply | None:
        """Like `_route_page`, for a local reply that must first read segment details from disk."""
        routed = self._route_page(request, await reply)
        return routed if routed is None or isinstance(routed, Reply) else await routed

    def _route_page(self, request: _LogsRequest, reply: _LogsReply | None) -> ServiceResult:
        if reply is None:
            return None
        rows = reply.message.partitions
        positions_by_broker: PositionsByBroker = {}
        for position, row in enumerate(rows):
            leader = self._leader_of(row.topic_id, row.partition)
            if leader != self._broker_id:
                positions_by_broker.setdefault(leader, []).append(position)
        if not positions_by_broker:
            return reply
        self._check_in_flight_limit()
        return self._start_tracked(self._complete_logs(request, reply, positions_by_broker))

    async def _complete_logs(
        self, request: _LogsRequest, reply: _LogsReply, positions_by_broker: PositionsByBroker
    ) -> Reply:
        page, message = reply.message, request.message
        refs = [m.PartitionRef(row.topic_id, row.partition) for row in page.partitions]
        leader_request = replace(
            request, message=m.DescribeLogsRequest([], None, message.segments, refs, message.details)
        )
        for positions, part in self._start_parts(leader_request, positions_by_broker):
            for position, row in zip(positions, (await part).results, strict=True):
                row.topic = page.partitions[position].topic
                page.partitions[position] = row
        return reply

    # -- receiving ----------------------------------------------------------------------------------------

    def receive(self, peer: int, body: bytes, payload: memoryview) -> Awaitable[tuple[bytes, Sequence[Buffer]]]:
        """Handle a peer's FORWARD call. Both the call and the returned awaitable may raise `FlyqError`."""
        forwarded = decode_forwarded(body)
        if forwarded.api.key not in LEADER_APIS and forwarded.api.key not in NAMED_BROKER_APIS:
            raise InvalidRequest(f"{forwarded.api.name} is not forwarded: every broker handles it")
        self._cancel_fetch(peer, forwarded.cancel_fetch_id)
        size = len(payload)
        if self._received_bytes and self._received_bytes + size > MAX_RECEIVED_BYTES:
            raise BrokerBusy(f"{self._received_bytes} bytes of forwarded requests are in flight; retry with backoff")
        if payload.readonly:
            payload = memoryview(bytearray(payload))  # the leader writes offsets into the batches
        request = Request(forwarded.api, forwarded.version, 0, forwarded.message, payload, forwarded.peer)
        result = self._handle(request)
        if forwarded.fetch_id and isinstance(result, asyncio.Future):
            key = (peer, forwarded.fetch_id)
            self._waiting[key] = result
            result.add_done_callback(lambda _: self._waiting.pop(key, None))
        self._received_bytes += size
        return self._encode_response(result, size, forwarded.wait_only)

    def _cancel_fetch(self, peer: int, fetch_id: int) -> None:
        """Cancel a waiting fetch that the peer no longer needs."""
        waiting = self._waiting.pop((peer, fetch_id), None) if fetch_id else None
        if waiting is not None:
            waiting.cancel()

    async def _encode_response(
        self, result: ServiceResult[Any], size: int, wait_only: bool
    ) -> tuple[bytes, Sequence[Buffer]]:
        payload_released: asyncio.Future[Any] | None = None
        try:
            reply = result if result is None or isinstance(result, Reply) else await result
            if reply is None:
                return b"", ()
            # If this future is set, the request's payload stays in use, and counts as received bytes, until it is done.
            payload_released = reply.payload_released
            if wait_only:  # the forwarding broker wants to know only that records are available
                return _without_records(reply), ()
            return encode_message(reply.message), reply.payload
        except asyncio.CancelledError:
            task = asyncio.current_task()
            if task is not None and task.cancelling():
                raise
            raise NotAvailable("the forwarding broker cancelled the request") from None
        finally:
            if payload_released is None or payload_released.done():
                self._received_bytes -= size
            else:
                payload_released.add_done_callback(lambda _: self._release_bytes(size))

    def _release_bytes(self, size: int) -> None:
        self._received_bytes -= size


def _count_unacknowledged(request: Request[m.ProduceRequest], positions: Sequence[int]) -> None:
    """Count a forwarded acks=0 write for its client as it was sent, because the leader reports no outcome."""
    activity: ClientActivity | None = request.peer.activity
    if activity is None:
        return
    starts = [0, *accumulate(partition.size for partition in request.message.partitions)]
    for position in positions:
        sent, data = request.message.partitions[position], request.payload[starts[position] : starts[position + 1]]
        activity.count(activity.writes, sent.topic_id, request.peer.remote, sent.size, records_in(data))


def _to_partial_response(reply: Reply[Any] | None) -> PartialResponse:
    """Convert the local handler's reply. With acks=0 there is none, and the result is empty."""
    if reply is None:
        return PartialResponse(())
    return PartialResponse(reply.message.partitions, reply.payload, reply.payload_released)


def _without_records(reply: Reply[m.FetchResponse]) -> bytes:
    results = [replace(result, size=0) for result in reply.message.partitions]  # other replies may share them
    return encode_message(replace(reply.message, partitions=results))
