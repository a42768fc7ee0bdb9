"""Tracks the leaders of a worker's partitions, in the heartbeat thread."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from math import inf

from flyq.client.cluster.cluster import Cluster
from flyq.client.group.membership.member import PartitionKey
from flyq.client.queue.shared import Shared, is_fatal
from flyq.host.clock import boot_time
from flyq.model.errors import FlyqError, UnknownTopic

_REFRESH_SECONDS = 5.0
"""No error announces a new partition, so the metadata is also refreshed periodically."""
_MIN_REFRESH_SECONDS = 0.2
_LEADERLESS_SECONDS = 5.0
"""A partition is reported once it has had no leader for this long, which an election does not take."""


class Routes:
    """`leaders` has every partition that exists. It is replaced, not changed, and only if it differs."""

    def __init__(self, cluster: Cluster, shared: Shared, topics: tuple[str, ...]) -> None:
        self.leaders: dict[PartitionKey, int | None] = {}
        self.names: dict[int, str] = {}
        self._cluster = cluster
        self._shared = shared
        self._topics = topics
        self._is_stale = asyncio.Event()
        self._missing: set[str] = set()
        self._avoid: set[int] = set()
        self._report_at: dict[PartitionKey, float] = {}  # of each partition without a leader; `inf` once reported

    def doubt(self, broker: int) -> None:
        """Ask another broker soon whether this one still leads its partitions."""
        self._avoid.add(broker)
        self._is_stale.set()

    async def keep_current(self) -> None:
        while True:
            self._is_stale.clear()
            avoid, self._avoid = self._avoid, set()
            try:
                await self._cluster.refresh(self._topics, avoid)
                # A topic's first fetch may bring a delayed job.
                if not self.leaders or not self._missing.isdisjoint(self._cluster.cache.topics):
                    await self._shared.retentions.refresh(self._cluster, self._topics)
                self._update()
            except FlyqError as error:
                self._is_stale.set()
                if is_fatal(error):
                    self._shared.fail(error)
            await asyncio.sleep(_MIN_REFRESH_SECONDS)
            with suppress(TimeoutError):
                async with asyncio.timeout(_REFRESH_SECONDS):
                    await self._is_stale.wait()

    async def keep_retentions_current(self) -> None:
        """A separate loop, so that a slow response cannot delay a failover."""
        while True:
            await asyncio.sleep(_REFRESH_SECONDS)
            with suppress(FlyqError):  # `keep_current` reports the same errors
                await self._shared.retentions.refresh(self._cluster, self._topics)

    def _update(self) -> None:
        cache = self._cluster.cache
        leaders: dict[PartitionKey, int | None] = {}
        for name in self._topics:
            if (view := cache.topics.get(name)) is not None:
                self._missing.discard(name)
                self.names[view.topic_id] = name
                leaders |= {(view.topic_id, number): each.leader for number, each in enumerate(view.partitions)}
                continue
            error = cache.errors.get(name)
            if not isinstance(error, UnknownTopic):  # the topic may still exist, and with it the locks
                leaders |= {key: leader for key, leader in self.leaders.items() if self.names[key[0]] == name}
            if isinstance(error, UnknownTopic) and self._shared.waits_for_topics:
                self._report_missing(name)
            elif error is not None and not error.retriable and self._shared.jobs.is_active:
                self._shared.fail(error)
        if None in leaders.values():
            self._is_stale.set()
        self._report_leaderless(leaders, boot_time())
        if leaders != self.leaders:
            self.leaders = leaders
            self._shared.wake_driver()

    def _report_missing(self, name: str) -> None:
        if name not in self._missing:
            self._missing.add(name)
            message = f"topic {name!r} does not exist; its jobs will be fetched once it is created"
            self._shared.emit("fetch_failed", message, broker=None, error="UnknownTopic")

    def _report_leaderless(self, leaders: dict[PartitionKey, int | None], now: float) -> None:
        """No fetch is sent for these partitions, so no error would explain why their jobs wait."""
        before, emit = self._report_at, self._shared.emit
        for broker in {leaders.get(key) for key, at in before.items() if at == inf} - {None}:
            emit("fetch_recovered", f"broker {broker} serves jobs again", broker=broker)
        self._report_at = {key: before.get(key, now + _LEADERLESS_SECONDS) for key in leaders if leaders[key] is None}
        due = [key for key, at in self._report_at.items() if at <= now]
        if due and (view := self._cluster.cache.topics.get(self.names[due[0][0]])) is not None:
            self._report_at |= dict.fromkeys(due, inf)
            scope = f" of {len(due)} partitions" if len(due) > 1 else ""
            message = f"cannot fetch jobs{scope}: {view.no_leader_message(due[0][1])}"
            emit("fetch_failed", message, broker=None, error="NotLeader")
