"""Send and serve the queries of a `LinkSurvey` (B11).

A DESCRIBE_LINKS request has the body `[]`. Its response is a `LinkView` in milliseconds:
`[silent or null, [[broker id, ping age] ...]]`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from math import ceil, inf
from typing import Annotated

import msgspec

from flyq.broker.cluster.cluster_consensus import Calls
from flyq.broker.cluster.peer_dispatcher import CallResponse
from flyq.host.clock import Clock
from flyq.metadata.commands.commands import BrokerId
from flyq.model import cbor
from flyq.model.errors import FlyqError
from flyq.model.limits import MAX_BROKERS
from flyq.replica.liveness.connectivity import DOWN_SECONDS, Connectivity
from flyq.replica.liveness.link_survey import LinkSurvey, LinkView
from flyq.replica.peers.calls import Method

_Age = Annotated[int, msgspec.Meta(ge=0)]
_Response = tuple[_Age | None, Annotated[list[tuple[BrokerId, _Age]], msgspec.Meta(max_length=MAX_BROKERS)]]


class LinkQueries:
    """`on_full` is called with a peer whose link is full, and the time at which that link last delivered data."""

    def __init__(
        self, calls: Calls, clock: Clock, measure: Callable[[], Connectivity], on_full: Callable[[int, float], None]
    ) -> None:
        self._calls, self._clock, self._measure, self._on_full = calls, clock, measure, on_full
        self._survey = LinkSurvey()
        self._tasks: set[asyncio.Task[None]] = set()

    def tick(self, is_controller: bool, now: float) -> Connectivity:
        """Send the queries that are due, and return what is known about the links."""
        measured = self._measure()
        for broker in self._survey.due_queries(measured, is_controller, now):
            task = asyncio.create_task(self._query(broker), name="flyq-link-query")
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
        return self._survey.update(measured, now)

    async def stop(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def respond(self, peer: int, body: bytes, payload: memoryview) -> CallResponse:
        """Handle DESCRIBE_LINKS."""
        view = self._survey.view(peer, self._measure(), self._clock.monotonic())
        ages = [[broker, ceil(age * 1000)] for broker, age in view.ping_ages.items()]
        return cbor.encode([None if view.silent == inf else ceil(view.silent * 1000), ages]), ()

    async def _query(self, broker: int) -> None:
        sent_at = self._clock.monotonic()
        try:
            body, _ = await self._calls.call(broker, Method.DESCRIBE_LINKS, cbor.encode([]), timeout=DOWN_SECONDS)
            silent, ages = msgspec.convert(cbor.decode(body), _Response)
        except (FlyqError, msgspec.ValidationError):
            return
        view = LinkView(inf if silent is None else silent / 1000, {other: age / 1000 for other, age in ages})
        delivered_at = self._survey.record(broker, view, sent_at, self._measure(), self._clock.monotonic())
        if delivered_at is not None:
            self._on_full(broker, delivered_at)
