"""Coalesces metadata refreshes.

Callers that arrive during a refresh all wait for the next refresh. A caller therefore never gets metadata that was
requested before its call.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterable
from typing import Any, Protocol

from flyq.client.cluster.metadata import MetadataCache
from flyq.client.events import Notifier
from flyq.host.raw import wall_ms
from flyq.model.errors import FlyqError, NotReady
from flyq.model.limits import MAX_TOPICS_PER_REQUEST
from flyq.model.messages.core import Message, MetadataRequest, MetadataResponse
from flyq.protocol import apis
from flyq.protocol.apis import Api


class MetadataSource(Protocol):
    """The part of `Cluster` that `Refresher` uses."""

    cache: MetadataCache
    events: Notifier

    def spawn(self, work: Coroutine[Any, Any, None], name: str) -> asyncio.Task[Any]: ...

    async def request_any_broker(
        self,
        api: Api,
        message: Message,
        response: type[MetadataResponse],
        *,
        avoid: frozenset[int],
        accept: Callable[[int, Message], None],
    ) -> MetadataResponse: ...


class Refresher:
    """Runs a `Cluster`'s metadata refreshes.

    Each failure emits a `metadata_failed` event. Of consecutive failures, only the first is logged as a warning.
    """

    def __init__(self, cluster: MetadataSource) -> None:
        self._cluster = cluster
        self._pending_topics: set[str] = set()
        self._avoid: set[int] = set()
        self._next: asyncio.Task[None] | None = None
        self._current: asyncio.Task[None] | None = None
        self._failing = False

    def schedule(self, topics: Iterable[str], avoid: Iterable[int] = ()) -> asyncio.Task[None]:
        """Schedule a refresh of the broker list and `topics`. Brokers in `avoid` may be stale, and are asked last."""
        self._pending_topics.update(topics)
        self._avoid.update(avoid)
        if self._next is None:
            self._next = self._cluster.spawn(self._run(), "flyq-refresh")
        return self._next

    async def _run(self) -> None:
        try:
            if self._current is not None:
                await asyncio.wait([self._current])
        finally:
            self._current, self._next = self._next, None
            topics, self._pending_topics = sorted(self._pending_topics), set()
            avoid, self._avoid = frozenset(self._avoid), set()
        try:
            for start in range(0, max(len(topics), 1), MAX_TOPICS_PER_REQUEST):
                await self._fetch(topics[start : start + MAX_TOPICS_PER_REQUEST], avoid)
        except FlyqError as error:
            self._cluster.events.emit("metadata_failed", error.message, quiet=self._failing, topics=topics[:10])
            self._failing = True
            raise
        self._failing = False

    async def _fetch(self, topics: list[str], avoid: frozenset[int]) -> None:
        after = ""
        while True:
            request = MetadataRequest(topics=topics, after=after)
            page = await self._cluster.request_any_broker(
                apis.METADATA, request, MetadataResponse, avoid=avoid, accept=self._apply_response
            )
            if not page.next_page:
                return
            after = page.next_page

    def _apply_response(self, broker: int, response: Message) -> None:
        """Apply a response to the cache. Raises `NotReady` if it is older than the cache (C1)."""
        assert isinstance(response, MetadataResponse)
        cache = self._cluster.cache
        if not cache.apply(response, asyncio.get_running_loop().time(), wall_ms()):
            raise NotReady(
                f"broker {broker} returned stale metadata: index {response.index} (cluster {response.cluster_id}) is "
                f"older than the cached index {cache.index} (cluster {cache.cluster_id})"
            )
