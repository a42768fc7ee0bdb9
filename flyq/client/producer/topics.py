"""Keeps a producer's topic queues in step with the metadata.

A topic's queues are kept when the topic disappears from the metadata (an ACL may be revoked and restored), because they
hold the sequence numbers. If those restarted at 0 with the same producer ID and epoch, the broker would drop new
records as duplicates (P3).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from flyq.client.cluster.cluster import Cluster
from flyq.client.cluster.metadata import TopicView
from flyq.client.partitioner import DEFAULT_PARTITIONER, PARTITIONERS, Partitioner
from flyq.client.producer.accumulator import Accumulator
from flyq.client.producer.application_errors import APPLICATION_ERRORS
from flyq.client.producer.queues import TopicQueues
from flyq.host.concurrency.tasks import reporting_failures
from flyq.model.errors import DeliveryTimeout, FlyqError, UsageError

_EVICTION_THRESHOLD = 1000
"""The number of topics at which the producer starts discarding unused ones."""
_REFRESH_SECONDS = 1.0
"""Interval between metadata requests for topics in use."""
_PARTITIONS_PER_SECOND = 500
"""With more than this many partitions in use, the refresh interval grows in proportion, to bound the brokers' load."""
_METADATA_WAIT_SECONDS = 0.25
"""How long records wait for new metadata before cached metadata is used."""
_RECHECK_SECONDS = 2.0
"""How long a record waits for a metadata refresh if it is invalid according to the cached metadata, for example because
its partition is unknown. This leaves time to try several brokers."""


class Topics:
    """One producer's topics. An *open* topic accepts records immediately; any other needs a metadata lookup first.

    The metadata of open topics is refreshed periodically. Unused topics are closed, so an idle producer does not poll.
    `on_recreated` is called when buffered records have to move to a recreated topic.
    """

    def __init__(
        self, cluster: Cluster, accumulator: Accumulator, partitioner: str, on_recreated: Callable[[], None]
    ) -> None:
        self.open: dict[str, TopicQueues] = {}
        self._cluster = cluster
        self._accumulator = accumulator
        self._partitioner = partitioner
        self._on_recreated = on_recreated
        self.known: dict[str, TopicQueues] = {}  # open or not
        self._eviction_threshold = _EVICTION_THRESHOLD
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self._rechecks: dict[str, tuple[float, asyncio.Task[None]]] = {}
        cluster.cache.listeners.add(self._changed)

    def stop(self) -> None:
        self._cluster.cache.listeners.discard(self._changed)
        if self._timer is not None:
            self._timer.cancel()

    def cached(self, name: str) -> TopicQueues | None:
        """Return the queues of a topic that was used before and, according to cached metadata, still exists."""
        return self.known.get(name) if name in self._cluster.cache.topics else None

    async def look_up(self, name: str, timeout: float) -> TopicQueues:
        """Return a topic's queues, with recent metadata.

        Raises the errors of `Cluster.topic`. It also raises if the topic's partitioner is unknown.
        """
        if name in self._cluster.cache.topics and self._is_stale(name):
            await asyncio.wait([self._cluster.refresh_soon((name,))], timeout=min(_METADATA_WAIT_SECONDS, timeout / 2))
        await self.wait_for_recheck(name, timeout / 2)
        try:
            # Let the lookup time out first, because its error is more informative than a plain timeout.
            async with asyncio.timeout(timeout + _METADATA_WAIT_SECONDS):
                view = await self._cluster.topic(name, timeout=timeout)
        except TimeoutError:
            message = f"no metadata for topic {name} arrived within {timeout * 1000:.0f} ms"
            raise DeliveryTimeout(
                self._cluster.explain(f"{message}; the records were not written"),
                {"outcome": "not written", "attempts": 0},
            ) from None
        queues = self.known.get(name)
        if queues is None:
            if len(self.known) >= self._eviction_threshold:
                self._evict_unused()
            queues = self.known[name] = self._accumulator.topic(view, self._new_partitioner(view))
        else:
            self._update(queues, view)
        return queues

    def recheck(self, name: str, *, is_urgent: bool = False) -> None:
        """Refresh metadata that rejects a record, unless a refresh is in progress or, without `is_urgent`, recent."""
        now = self._loop.time()
        started, task = self._rechecks.get(name, (now, None))
        if task is None or (task.done() and (is_urgent or now - started >= _REFRESH_SECONDS)):
            self._rechecks[name] = (now, self._cluster.refresh_soon((name,)))

    async def wait_for_recheck(self, name: str, timeout: float) -> None:
        """Wait for the refresh that `recheck` started, until at most `_RECHECK_SECONDS` after its start."""
        started, task = self._rechecks.get(name, (0.0, None))
        remaining = min(timeout, started + _RECHECK_SECONDS - self._loop.time())
        if task is not None and not task.done() and remaining > 0:
            await asyncio.wait([task], timeout=remaining)

    def activate(self, queues: TopicQueues) -> None:
        """Open a topic that was just looked up."""
        self.open[queues.name] = queues
        self._schedule()

    def close(self, name: str) -> None:
        """Make the topic's next record wait for a lookup."""
        self.open.pop(name, None)

    def _is_stale(self, name: str) -> bool:
        fetched_at = self._cluster.cache.fetched_at.get(name)
        return fetched_at is None or self._loop.time() - fetched_at >= _REFRESH_SECONDS / 2

    def _schedule(self) -> None:
        if self._timer is None and self.open:
            scale = sum(queues.count for queues in self.open.values()) / _PARTITIONS_PER_SECOND
            self._timer = self._loop.call_later(_REFRESH_SECONDS * max(1.0, scale), self._refresh)

    def _refresh(self) -> None:
        self._timer = None
        with reporting_failures("flyq-producer-topics"):
            for name, queues in list(self.open.items()):
                if not queues.recently_used and queues.is_idle:
                    self.close(name)
                elif self._is_stale(name):
                    self._cluster.refresh_soon((name,))
                queues.recently_used = False
        self._schedule()

    def _changed(self, name: str) -> None:
        queues, view = self.known.get(name), self._cluster.cache.topics.get(name)
        if queues is None or view is None:
            self.close(name)
            return
        try:
            self._update(queues, view)
        except FlyqError:  # unknown partitioner: the next lookup raises this error again
            self.close(name)

    def _update(self, queues: TopicQueues, view: TopicView) -> None:
        self._accumulator.update(queues, view)
        if queues.old_queues:  # left from before the topic was recreated
            self._on_recreated()
        if not self._partitioner and view.partitioner != queues.partitioner_name:
            queues.partitioner = self._new_partitioner(view)
            queues.partitioner_name = view.partitioner

    def _new_partitioner(self, view: TopicView) -> Partitioner:
        name = self._partitioner or view.partitioner or DEFAULT_PARTITIONER
        factory = PARTITIONERS.get(name)
        try:
            return factory(self._cluster.random)
        except APPLICATION_ERRORS as error:  # a custom partitioner may raise anything
            raise UsageError(f"partitioner {name!r} cannot be created: {error!r}") from error

    def _evict_unused(self) -> None:
        """Discard idle topics that are not in the metadata. If used again, they start under a new producer ID."""
        cached_topics = self._cluster.cache.topics
        unused = [name for name, queues in self.known.items() if name not in cached_topics and queues.is_idle]
        for name in unused:
            del self.known[name]
            self._rechecks.pop(name, None)
            self.open.pop(name, None)
        if unused and self._accumulator.sequencer is not None:
            self._accumulator.sequencer.require_new_producer_id()
        self._eviction_threshold = max(_EVICTION_THRESHOLD, 2 * len(self.known))
