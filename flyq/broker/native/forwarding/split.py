"""Splits requests by partition leader and merges the responses. No I/O.

Invariant: the response has one result per requested partition, in request order. The response's payload (record
batches) is in the same order.
"""

from __future__ import annotations

from asyncio import Future
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple, get_args, get_type_hints

import msgspec

from flyq.broker.services.operations import OPERATIONS, Routing
from flyq.host.filesystem import Buffer
from flyq.model.errors import FlyqError, NotAvailable
from flyq.model.messages import core as m
from flyq.model.messages.core import error_fields
from flyq.protocol import apis
from flyq.protocol.apis import Api, R

PositionsByBroker = dict[int, list[int]]
"""Maps a broker id to the positions, in the request's partition list, of the partitions that the broker leads."""


class ResponseShape(NamedTuple):
    """An API's response types: `response` holds a list with one `result` per partition."""

    result: type[m.PartitionResult]
    response: type[Any]


def _apis_with_routing(routing: Routing) -> list[Api]:
    requests = {operation.request for operation in OPERATIONS.values() if operation.routing is routing}
    return [api for api in apis.APIS.values() if api.request in requests]


LEADER_APIS: Mapping[int, ResponseShape] = {
    api.key: ResponseShape(get_args(get_type_hints(api.response)["partitions"])[0], api.response)
    for api in _apis_with_routing(Routing.LEADER)
}
"""APIs that are forwarded to partition leaders."""
NAMED_BROKER_APIS = frozenset(api.key for api in _apis_with_routing(Routing.NAMED_BROKER))
"""APIs that are forwarded to the broker that the request names in `Request.broker`."""
APIS_WITH_BATCHES = (apis.FETCH, apis.LOOKUP)
"""APIs whose responses have a payload. Each partition's result gives the length of its part in `size`."""


class PartialResponse(NamedTuple):
    """One broker's response to its part of a request."""

    results: Sequence[Any]
    payload: Sequence[Buffer] = ()
    payload_released: Future[Any] | None = None
    """If the request's payload is still in use after this response, this future completes when that use ends."""


def group_by_leader(partitions: Iterable[m.PartitionRef], leader_of: Callable[[int, int], int]) -> PositionsByBroker:
    """Group partitions by `leader_of(topic_id, partition)`. Brokers are ordered by their first partition."""
    positions_by_broker: PositionsByBroker = {}
    for position, ref in enumerate(partitions):
        positions_by_broker.setdefault(leader_of(ref.topic_id, ref.partition), []).append(position)
    return positions_by_broker


def select_partitions(message: Any, positions: Sequence[int]) -> Any:
    """Return the request restricted to the partitions at `positions`."""
    partitions = message.partitions
    if len(positions) == len(partitions):
        return message
    return msgspec.structs.replace(message, partitions=[partitions[position] for position in positions])


def error_response(api: Api, message: Any, positions: Sequence[int], error: FlyqError) -> PartialResponse:
    """Return a response with `error` for every partition at `positions`."""
    result, fields = LEADER_APIS[api.key].result, error_fields(error)
    refs = [message.partitions[position] for position in positions]
    return PartialResponse([result(topic_id=ref.topic_id, partition=ref.partition, **fields) for ref in refs])


def check_response(
    api: Api, message: Any, positions: Sequence[int], response: PartialResponse, broker: int
) -> PartialResponse:
    """Return `response` if it matches the partitions requested from `broker`, or else a response with errors."""
    partitions = message.partitions
    matches = len(response.results) == len(positions) and all(
        (result.topic_id, result.partition) == (partitions[position].topic_id, partitions[position].partition)
        for position, result in zip(positions, response.results, strict=False)
    )
    if matches and api in APIS_WITH_BATCHES:
        matches = sum(max(result.size, 0) for result in response.results) == sum(map(len, response.payload))
    if matches:
        return response
    error = NotAvailable(f"the response of broker {broker} does not match the request", {"outcome": "unknown"})
    return error_response(api, message, positions, error)


def merge(
    api: Api[Any, R], count: int, responses: Iterable[tuple[Sequence[int], PartialResponse]]
) -> tuple[R, list[Buffer]]:
    """Merge partial responses into one message and payload. Their positions must cover 0 to `count` - 1."""
    results: list[Any] = [None] * count
    payloads: list[Sequence[Buffer]] = [()] * count
    for positions, response in responses:
        buffers = (
            split_by_sizes(response.payload, [r.size for r in response.results]) if api in APIS_WITH_BATCHES else ()
        )
        for index, position in enumerate(positions):
            results[position] = response.results[index]
            if buffers:
                payloads[position] = buffers[index]
    return api.response(results), [buffer for buffers in payloads for buffer in buffers]


def split_by_sizes(payload: Sequence[Buffer], sizes: Sequence[int]) -> list[list[Buffer]]:
    """Split the payload into one buffer list per entry of `sizes`, without copying. The sizes must cover it all."""
    groups: list[list[Buffer]] = []
    remaining = list(reversed(payload))
    for size in sizes:
        group: list[Buffer] = []
        while size > 0:
            buffer = remaining.pop()
            if len(buffer) > size:
                view = memoryview(buffer)
                remaining.append(view[size:])
                buffer = view[:size]
            size -= len(buffer)
            group.append(buffer)
        groups.append(group)
    return groups
