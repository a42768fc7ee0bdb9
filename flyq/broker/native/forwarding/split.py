"""Splits requests by partition leader and merges the responses. No I/O.

Invariant: the response has one result per requested partition, in request order, and the payload is in that order.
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

Pieces = dict[int, list[int]]
"""By broker, the positions (`places`) of its partitions in the request's partition list."""


class ResponseShape(NamedTuple):
    """An API's response types: `response` holds a list with one `result` per partition."""

    result: type[m.PartitionResult]
    response: type[Any]


def _routed(routing: Routing) -> list[Api]:
    requests = {operation.request for operation in OPERATIONS.values() if operation.routing is routing}
    return [api for api in apis.APIS.values() if api.request in requests]


SHAPES: Mapping[int, ResponseShape] = {
    api.key: ResponseShape(get_args(get_type_hints(api.response)["partitions"])[0], api.response)
    for api in _routed(Routing.LEADER)
}
"""APIs that are forwarded to partition leaders."""
OF_BROKERS = frozenset(api.key for api in _routed(Routing.NAMED_BROKER))
"""APIs that are forwarded to `Request.broker`."""
WITH_BATCHES = (apis.FETCH, apis.LOOKUP)
"""APIs whose responses have a payload, with `size` bytes for each result."""


class PartialResponse(NamedTuple):
    """One broker's response to its part of a request."""

    results: Sequence[Any]
    payload: Sequence[Buffer] = ()
    settled: Future[Any] | None = None
    """As in `Reply`."""


def by_leader(partitions: Iterable[m.PartitionRef], leader_of: Callable[[int, int], int]) -> Pieces:
    """Group partitions by `leader_of(topic_id, partition)`. Brokers are ordered by their first partition."""
    pieces: Pieces = {}
    for at, ref in enumerate(partitions):
        pieces.setdefault(leader_of(ref.topic_id, ref.partition), []).append(at)
    return pieces


def cut(message: Any, places: Sequence[int]) -> Any:
    """Return the request restricted to the partitions at `places`."""
    partitions = message.partitions
    if len(places) == len(partitions):
        return message
    return msgspec.structs.replace(message, partitions=[partitions[at] for at in places])


def failed(api: Api, message: Any, places: Sequence[int], error: FlyqError) -> PartialResponse:
    """Return a response with `error` for every partition at `places`."""
    result, fields = SHAPES[api.key].result, error_fields(error)
    refs = [message.partitions[at] for at in places]
    return PartialResponse([result(topic_id=ref.topic_id, partition=ref.partition, **fields) for ref in refs])


def fitting(api: Api, message: Any, places: Sequence[int], answer: PartialResponse, broker: int) -> PartialResponse:
    """Return `answer` if it matches the partitions requested from `broker`, or else a response with errors."""
    partitions = message.partitions
    fits = len(answer.results) == len(places) and all(
        (result.topic_id, result.partition) == (partitions[at].topic_id, partitions[at].partition)
        for at, result in zip(places, answer.results, strict=False)
    )
    if fits and api in WITH_BATCHES:
        fits = sum(max(result.size, 0) for result in answer.results) == sum(map(len, answer.payload))
    if fits:
        return answer
    error = NotAvailable(f"the response of broker {broker} does not match the request", {"outcome": "unknown"})
    return failed(api, message, places, error)


def merge(
    api: Api[Any, R], count: int, answers: Iterable[tuple[Sequence[int], PartialResponse]]
) -> tuple[R, list[Buffer]]:
    """Merge partial responses into one message and payload. Their positions must cover 0 to `count` - 1."""
    results: list[Any] = [None] * count
    payloads: list[Sequence[Buffer]] = [()] * count
    for places, answer in answers:
        buffers = by_size(answer.payload, [r.size for r in answer.results]) if api in WITH_BATCHES else ()
        for number, at in enumerate(places):
            results[at] = answer.results[number]
            if buffers:
                payloads[at] = buffers[number]
    return api.response(results), [buffer for buffers in payloads for buffer in buffers]


def by_size(payload: Sequence[Buffer], sizes: Sequence[int]) -> list[list[Buffer]]:
    """Split the payload into one buffer list per entry of `sizes`, which must sum to its length. Nothing is copied."""
    found: list[list[Buffer]] = []
    left = list(reversed(payload))
    for size in sizes:
        run: list[Buffer] = []
        while size > 0:
            buffer = left.pop()
            if len(buffer) > size:
                view = memoryview(buffer)
                left.append(view[size:])
                buffer = view[:size]
            size -= len(buffer)
            run.append(buffer)
        found.append(run)
    return found
