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
from flyq.protocol.apis import Api

Pieces = dict[int, list[int]]
"""Broker -> which partitions of the request (their places in the list) are its."""


class ResponseShape(NamedTuple):
    """What an API answers: one `result` a partition, in a list inside `response`."""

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
"""Their answers have a payload: `size` bytes a result."""


class PartialResponse(NamedTuple):
    """What one broker said to its piece."""

    results: Sequence[Any]
    payload: Sequence[Buffer] = ()
    settled: Future[Any] | None = None
    """As in `Reply`."""


def by_leader(partitions: Iterable[m.PartitionRef], leader_of: Callable[[int, int], int]) -> Pieces:
    """`leader_of` gets topic id and partition. Brokers stand in the order of their first partition."""
    pieces: Pieces = {}
    for at, ref in enumerate(partitions):
        pieces.setdefault(leader_of(ref.topic_id, ref.partition), []).append(at)
    return pieces


def cut(message: Any, places: Sequence[int]) -> Any:
    """The same request about the partitions at `places` only."""
    partitions = message.partitions
    if len(places) == len(partitions):
        return message
    return msgspec.structs.replace(message, partitions=[partitions[at] for at in places])


def failed(api: Api, message: Any, places: Sequence[int], error: FlyqError) -> PartialResponse:
    """An answer that says `error` of every partition at `places`."""
    result, fields = SHAPES[api.key].result, error_fields(error)
    refs = [message.partitions[at] for at in places]
    return PartialResponse([result(topic_id=ref.topic_id, partition=ref.partition, **fields) for ref in refs])


def fitting(api: Api, message: Any, places: Sequence[int], answer: PartialResponse, broker: int) -> PartialResponse:
    """The answer, if it fits the piece that `broker` was asked about; else a failed one."""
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
    api: Api, count: int, answers: Iterable[tuple[Sequence[int], PartialResponse]]
) -> tuple[m.Message, list[Buffer]]:
    """The whole answer from those about pieces, each with its places; together they cover 0 to `count` - 1."""
    results: list[Any] = [None] * count
    payloads: list[Sequence[Buffer]] = [()] * count
    for places, answer in answers:
        buffers = by_size(answer.payload, [r.size for r in answer.results]) if api in WITH_BATCHES else ()
        for number, at in enumerate(places):
            results[at] = answer.results[number]
            if buffers:
                payloads[at] = buffers[number]
    return SHAPES[api.key].response(results), [buffer for buffers in payloads for buffer in buffers]


def by_size(payload: Sequence[Buffer], sizes: Sequence[int]) -> list[list[Buffer]]:
    """The payload in runs of `sizes` bytes, which add up to it; a buffer is cut only where it must be."""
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
