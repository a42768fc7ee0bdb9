"""Splits multi-partition requests by leader, and retries a partition as soon as its leader changes."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Any, NamedTuple, TypeVar

from flyq.client.cluster.cluster import Cluster
from flyq.client.cluster.connection import Connection
from flyq.model.errors import FlyqError, MetadataError, NotLeader, RequestTimedOut, UnknownPartition, error_from_code
from flyq.model.ids import TopicPartition
from flyq.model.limits import MAX_PARTITIONS_PER_REQUEST
from flyq.model.messages.core import (
    ListOffsetsRequest,
    ListOffsetsResponse,
    OffsetQuery,
    OffsetResult,
    PartitionResult,
)
from flyq.protocol import apis

R = TypeVar("R", bound=PartitionResult)


class LeaderRef(NamedTuple):
    """A partition, with the topic ID and leader epoch that a request to its leader must carry."""

    tp: TopicPartition
    topic_id: int
    leader_epoch: int


Ask = Callable[[Connection, list[LeaderRef]], Awaitable[list[R]]]
"""Sends a request about some partitions to their leader, and returns one result per partition, in order."""


async def locate(
    cluster: Cluster, tps: Iterable[TopicPartition]
) -> tuple[dict[int, list[LeaderRef]], dict[TopicPartition, FlyqError]]:
    """Group partitions by leader. Also returns the error for each partition whose leader is not known."""
    found: dict[int, list[LeaderRef]] = {}
    errors: dict[TopicPartition, FlyqError] = {}
    for tp in map(TopicPartition._make, tps):  # applications may pass plain pairs
        try:
            view = await cluster.topic(tp.topic)
        except FlyqError as error:
            errors[tp] = error
            continue
        if not 0 <= tp.partition < len(view.partitions):
            errors[tp] = UnknownPartition(
                f"topic {tp.topic} has partitions 0 to {len(view.partitions) - 1}, not {tp.partition}"
            )
            continue
        leader, epoch = view.partitions[tp.partition]
        if leader is None:
            errors[tp] = NotLeader(view.no_leader(tp.partition))
        else:
            found.setdefault(leader, []).append(LeaderRef(tp, view.topic_id, epoch))
    return found, errors


async def ask_leaders(
    cluster: Cluster, tps: Iterable[TopicPartition], ask: Ask[R], *, timeout: float | None = None
) -> dict[TopicPartition, R | FlyqError]:
    """Call `ask` on each partition's leader, and return each partition's result or last error.

    Retriable errors are retried for up to `timeout` seconds (default: `request_timeout_ms`).
    """
    loop = asyncio.get_running_loop()
    deadline = loop.time() + (cluster.settings.request_timeout_ms / 1000 if timeout is None else timeout)
    outcome: dict[TopicPartition, R | FlyqError] = {}
    left = list(dict.fromkeys(tps))
    attempt = 0
    while left:
        cluster.check_open()
        led, errors = await locate(cluster, left)
        outcome.update(errors)
        rounds = [_ask_or_move_on(cluster, broker, some, ask, deadline) for broker, some in led.items()]
        for answers in await asyncio.gather(*rounds):
            outcome.update(answers)
        left = [tp for tp in left if isinstance(error := outcome[tp], FlyqError) and error.retriable]
        attempt += 1
        delay = cluster.backoff.delay(attempt)
        if left and loop.time() + delay >= deadline:
            break
        if left:
            await asyncio.sleep(delay)
            await _refresh(cluster, left)
    return outcome


async def _refresh(cluster: Cluster, tps: Iterable[TopicPartition]) -> None:
    try:
        await cluster.refresh({tp.topic for tp in tps})
    except FlyqError:
        return  # the next attempt reports any error


async def _ask_or_move_on(
    cluster: Cluster, broker: int, partitions: list[LeaderRef], ask: Ask[R], deadline: float
) -> dict[TopicPartition, R | FlyqError]:
    """Call `ask` on a broker, giving up early if it does not respond and one of the partitions gets a new leader."""
    asking = asyncio.ensure_future(_ask_one(cluster, broker, partitions, ask, deadline))
    moved: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def tell() -> None:
        if not moved.done():
            moved.set_result(None)

    try:
        for led in partitions:
            cluster.watch.lost(led.tp, broker, led.leader_epoch, tell, after=cluster.watch.suspect_seconds)
        either: list[asyncio.Future[Any]] = [asking, moved]
        await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)
        if asking.done():
            return asking.result()
        late = RequestTimedOut(f"broker {broker} did not respond and is no longer the leader")
        return {led.tp: late for led in partitions}
    finally:
        asking.cancel()
        for led in partitions:
            cluster.watch.found(led.tp, tell)


async def _ask_one(
    cluster: Cluster, broker: int, partitions: list[LeaderRef], ask: Ask[R], deadline: float
) -> dict[TopicPartition, R | FlyqError]:
    outcome: dict[TopicPartition, R | FlyqError] = {}
    try:
        async with asyncio.timeout_at(deadline):
            connection = await cluster.connection(broker)
            for at in range(0, len(partitions), MAX_PARTITIONS_PER_REQUEST):
                some = partitions[at : at + MAX_PARTITIONS_PER_REQUEST]
                for led, result in zip(some, await ask(connection, some), strict=True):
                    outcome[led.tp] = _classify(cluster, led, result)
    except TimeoutError:
        late = RequestTimedOut(f"broker {broker} did not respond in time")
        return {**{led.tp: late for led in partitions}, **outcome}
    except FlyqError as error:
        return {**{led.tp: error for led in partitions}, **outcome}
    return outcome


def _classify(cluster: Cluster, led: LeaderRef, result: R) -> R | FlyqError:
    if not result.error:
        return result
    error = error_from_code(result.error, result.message, result.details)
    if isinstance(error, MetadataError):
        cluster.take_hint(led.tp, led.topic_id, error)
    return error


async def list_offsets(
    cluster: Cluster, at: Mapping[TopicPartition, int], *, timeout: float | None = None
) -> dict[TopicPartition, OffsetResult | FlyqError]:
    """Look up each partition's offset at `AT_EARLIEST`, `AT_LATEST`, `AT_LOG_END` or a timestamp."""

    async def ask(connection: Connection, partitions: list[LeaderRef]) -> list[OffsetResult]:
        queries = [OffsetQuery(led.topic_id, led.tp.partition, at[led.tp], led.leader_epoch) for led in partitions]
        response, _ = await cluster.request(
            connection, apis.LIST_OFFSETS, ListOffsetsRequest(queries), ListOffsetsResponse
        )
        return response.partitions

    return await ask_leaders(cluster, at, ask, timeout=timeout)


def first_error(outcome: Mapping[TopicPartition, object]) -> None:
    for tp, result in outcome.items():
        if isinstance(result, FlyqError):
            raise type(result)(f"{tp}: {result.message}", result.details)
