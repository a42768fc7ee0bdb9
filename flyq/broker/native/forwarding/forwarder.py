"""Forwards requests to partition leaders, with the client's principal.

Local partitions are handled here. The rest are sent immediately and in request order, one FORWARD call per leader, and
the responses are merged. The receiver authorizes the request again and never forwards it, so brokers with different
metadata cannot form a loop.

An unreachable leader gives `NotAvailable` (nothing was done). A write without a response gives `RequestTimedOut` with
`outcome: unknown` in its details.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from msgspec.structs import replace

from flyq.broker.cluster.cluster_consensus import Calls
from flyq.broker.native.forwarding.codec import decode_forwarded, encode_forwarded
from flyq.broker.native.forwarding.fetch import ForwardedFetch, ForwardedFetches
from flyq.broker.native.forwarding.split import (
    OF_BROKERS,
    SHAPES,
    PartialResponse,
    Pieces,
    by_leader,
    cut,
    failed,
    fitting,
    merge,
)
from flyq.broker.services.context import BrokerContext
from flyq.broker.services.produce import check_sizes, cut_payload, joined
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
from flyq.protocol import apis
from flyq.protocol.codec import decode_message, encode_message
from flyq.protocol.request import Handler, Reply, Request
from flyq.replica.peers.calls import Method

MOST_FORWARDS = 2_000
"""The limit on client requests that are waiting for another broker. Further ones fail with `BrokerBusy`."""
RECEIVED_BYTES = 64 * MIB
"""The limit on the total payload size of the requests in flight that other brokers have forwarded to this one."""
GRACE_SECONDS = 0.5
"""How long to wait for the leader beyond the request's timeout. Clients allow a longer grace period."""
LOOK_UP_SECONDS = 10.0
"""The timeout for requests that specify none."""
OTHER_SECONDS = 2.0
"""The timeout for requests about a specific broker. It is short, so that an unresponsive broker shows up quickly."""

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
        allowance: Callable[[], int],
    ) -> None:
        self._context = context
        self._calls = calls
        self._handle = handle
        self._me = context.broker_id
        self._fetches = ForwardedFetches(self._me, self._here, self._ask, allowance)
        self._in_flight = 0
        self._received = 0
        self._waiting: dict[tuple[int, int], asyncio.Future[Any]] = {}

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
            if self._leader_of(ref.topic_id, ref.partition) != self._me:
                return False
        return True

    def route(self, request: Request[Any]) -> ServiceResult:
        """Send a request of an API in `SHAPES` to its leaders. Raises the handler's errors, or `BrokerBusy`."""
        if request.api is apis.DESCRIBE_LOGS:
            return self._route_logs(request)
        message: Any = request.message
        pieces = by_leader(message.partitions, self._leader_of)
        if pieces.keys() <= {self._me}:
            return self._handle(request)
        self._check_room()
        if request.api is apis.FETCH:
            return self._counted(ForwardedFetch(self._fetches, request, pieces).run())
        if request.api is apis.PRODUCE:
            check_sizes(message, request.payload)
        return self._counted(self._gather(request, self._start(request, pieces)))

    async def ask_broker(self, request: Request, broker: int) -> Reply:
        """Forward a request to a specific broker.

        Raises that broker's error or `UnknownBroker`. Without a response, raises `BrokerUnreachable`, `RequestTimedOut`
        or `OutcomeUnknown`.
        """
        known = self._context.image().brokers
        if broker not in known:
            raise UnknownBroker(f"there is no broker {broker}; known brokers: {', '.join(map(str, sorted(known)))}")
        self._check_room()
        body = encode_forwarded(request, request.message)
        try:
            head, payload = await self._calls.call(broker, Method.FORWARD, body, timeout=OTHER_SECONDS)
        except BrokerUnreachable:
            raise BrokerUnreachable(f"broker {broker} cannot be reached from broker {self._me}") from None
        return Reply(decode_message(request.api.response, head), (payload,) if len(payload) else ())

    def _leader_of(self, topic_id: int, partition: int) -> int:
        """Return the leader. For an unknown or leaderless partition, return this broker, which reports the error."""
        state = self._context.image().partition(PartitionId(topic_id, partition))
        return self._me if state is None or state.leader is None else state.leader

    def _check_room(self) -> None:
        if self._in_flight >= MOST_FORWARDS:
            raise BrokerBusy(f"{self._in_flight} forwarded requests are already in flight; retry with backoff")

    def _counted(self, work: Any) -> asyncio.Task[Reply | None]:
        task: asyncio.Task[Reply | None] = asyncio.get_running_loop().create_task(work, name="flyq-forward")
        self._in_flight += 1
        task.add_done_callback(self._finished)
        return task

    def _finished(self, _: object) -> None:
        self._in_flight -= 1

    def _start(self, request: Request, pieces: Pieces) -> list[tuple[list[int], Awaitable[PartialResponse]]]:
        """Start every part of the request before returning, so that later requests cannot overtake it."""
        loop = asyncio.get_running_loop()
        started: list[tuple[list[int], Awaitable[PartialResponse]]] = []
        for broker, places in pieces.items():
            if broker == self._me:
                started.append((places, self._here(request, places)))
            else:
                started.append((places, loop.create_task(self._there(request, broker, places))))
        return started

    def _here(self, request: Request, places: Sequence[int]) -> Awaitable[PartialResponse]:
        """Execute the local part of a request. A request-level error becomes an error for each of its partitions."""
        message: Any = request.message
        payload = request.payload
        if request.api is apis.PRODUCE:
            payload = joined(cut_payload(message, payload, places) or [memoryview(bytearray())])
        loop = asyncio.get_running_loop()
        done: asyncio.Future[PartialResponse] = loop.create_future()
        try:
            result = self._handle(replace(request, message=cut(message, places), payload=payload))
        except FlyqError as error:
            done.set_result(failed(request.api, message, places, error))
            return done
        if result is not None and not isinstance(result, Reply):
            return loop.create_task(self._later(request, places, result))
        done.set_result(_local(result))
        return done

    async def _later(self, request: Request, places: Sequence[int], result: Awaitable[Reply | None]) -> PartialResponse:
        try:
            return _local(await result)
        except FlyqError as error:
            return failed(request.api, request.message, places, error)

    async def _there(self, request: Request, broker: int, places: list[int]) -> PartialResponse:
        message: Any = request.message
        payload = cut_payload(message, request.payload, places) if request.api is apis.PRODUCE else ()
        allowed = getattr(message, "timeout_ms", None)
        timeout = LOOK_UP_SECONDS if allowed is None else allowed / 1000 + GRACE_SECONDS
        body = encode_forwarded(request, cut(message, places))
        return await self._ask(request, broker, places, body, payload, timeout)

    async def _ask(
        self,
        request: Request[Any],
        broker: int,
        places: Sequence[int],
        body: bytes,
        payload: Sequence[Buffer],
        timeout: float,
    ) -> PartialResponse:
        """Make one FORWARD call. A failure is returned as an error for each partition at `places`."""
        api, message = request.api, request.message
        try:
            head, answered = await self._calls.call(broker, Method.FORWARD, body, payload, timeout=timeout)
            if not head and getattr(message, "acks", None) == 0:
                return PartialResponse(())
            response: Any = decode_message(SHAPES[api.key].response, head)
        except FlyqError as error:
            told = self._unanswered(request, broker, error)
            self._context.metrics.forwarded(api.name, told.code)
            return failed(api, message, places, told)
        self._context.metrics.forwarded(api.name, 0)
        return fitting(api, message, places, PartialResponse(response.partitions, (answered,)), broker)

    def _unanswered(self, request: Request, broker: int, error: FlyqError) -> FlyqError:
        """Translate a failed call into an error that describes the client's request rather than the peer connection."""
        way = f"the leader, broker {broker}, "
        if isinstance(error, BrokerUnreachable):
            return NotAvailable(f"{way}cannot be reached from broker {self._me}: {error.message}")
        if not isinstance(error, OutcomeUnknown | RequestTimedOut | ConnectionLost):
            return error
        if request.api in (apis.PRODUCE, apis.DELETE_RECORDS):
            return RequestTimedOut(
                f"{way}did not respond to broker {self._me}; the request may have taken effect",
                {"outcome": "unknown"},
            )
        return NotAvailable(f"{way}did not respond to broker {self._me}: {error.message}")

    async def _gather(
        self, request: Request, started: list[tuple[list[int], Awaitable[PartialResponse]]]
    ) -> Reply | None:
        message: Any = request.message
        answers = [(places, await answer) for places, answer in started]
        if getattr(message, "acks", None) == 0:
            return None
        response, payload = merge(request.api, len(message.partitions), answers)
        settled = [answer.settled for _, answer in answers if answer.settled is not None]
        return Reply(response, payload, settled[0] if settled else None)

    # -- logs ---------------------------------------------------------------------------------------------

    def _route_logs(self, request: _LogsRequest) -> ServiceResult:
        """Select a page of logs locally, then let each remote leader describe its own, most up-to-date replica."""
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
        pieces: Pieces = {}
        for at, row in enumerate(rows):
            leader = self._leader_of(row.topic_id, row.partition)
            if leader != self._me:
                pieces.setdefault(leader, []).append(at)
        if not pieces:
            return reply
        self._check_room()
        return self._counted(self._complete_logs(request, reply, pieces))

    async def _complete_logs(self, request: _LogsRequest, reply: _LogsReply, pieces: Pieces) -> Reply:
        page, wanted = reply.message, request.message
        refs = [m.PartitionRef(row.topic_id, row.partition) for row in page.partitions]
        asked = replace(request, message=m.DescribeLogsRequest([], None, wanted.segments, refs, wanted.details))
        for places, answer in self._start(asked, pieces):
            for at, row in zip(places, (await answer).results, strict=True):
                row.topic = page.partitions[at].topic
                page.partitions[at] = row
        return reply

    # -- receiving ----------------------------------------------------------------------------------------

    def receive(self, peer: int, body: bytes, payload: memoryview) -> Awaitable[tuple[bytes, Sequence[Buffer]]]:
        """Handle a peer's FORWARD call. Both the call and the returned awaitable may raise `FlyqError`."""
        forwarded = decode_forwarded(body)
        if forwarded.api.key not in SHAPES and forwarded.api.key not in OF_BROKERS:
            raise InvalidRequest(f"{forwarded.api.name} is not forwarded: every broker handles it")
        self._give_up(peer, forwarded.instead_of)
        size = len(payload)
        if self._received and self._received + size > RECEIVED_BYTES:
            raise BrokerBusy(f"{self._received} bytes of forwarded requests are in flight; retry with backoff")
        if payload.readonly:
            payload = memoryview(bytearray(payload))  # a leader stamps offsets in place
        request = Request(forwarded.api, forwarded.version, 0, forwarded.message, payload, forwarded.peer)
        result = self._handle(request)
        if forwarded.number and isinstance(result, asyncio.Future):
            key = (peer, forwarded.number)
            self._waiting[key] = result
            result.add_done_callback(lambda _: self._waiting.pop(key, None))
        self._received += size
        return self._answer(result, size, forwarded.wait_only)

    def _give_up(self, peer: int, number: int) -> None:
        """Cancel a waiting fetch that the peer no longer needs."""
        waiting = self._waiting.pop((peer, number), None) if number else None
        if waiting is not None:
            waiting.cancel()

    async def _answer(self, result: ServiceResult[Any], size: int, wait_only: bool) -> tuple[bytes, Sequence[Buffer]]:
        settled: asyncio.Future[Any] | None = None
        try:
            reply = result if result is None or isinstance(result, Reply) else await result
            if reply is None:
                return b"", ()
            settled = reply.settled
            if wait_only:
                return _without_records(reply), ()
            return encode_message(reply.message), reply.payload
        except asyncio.CancelledError:
            task = asyncio.current_task()
            if task is not None and task.cancelling():
                raise
            raise NotAvailable("the forwarding broker cancelled the request") from None
        finally:
            if settled is None or settled.done():
                self._received -= size
            else:
                settled.add_done_callback(lambda _: self._free(size))

    def _free(self, size: int) -> None:
        self._received -= size


def _local(reply: Reply[Any] | None) -> PartialResponse:
    """Convert the local handler's reply. With acks=0 there is none, and the result is empty."""
    if reply is None:
        return PartialResponse(())
    return PartialResponse(reply.message.partitions, reply.payload, reply.settled)


def _without_records(reply: Reply[m.FetchResponse]) -> bytes:
    response = reply.message
    for result in response.partitions:
        result.size = 0
    return encode_message(response)
