"""Polls other brokers for metadata, with backoff, until a failed leader recovers or is replaced.

Producers and consumers report a leader that is unresponsive, rejects requests or has lost its leader lease (L9). They
are notified as soon as a newer leader is found, so that they do not wait out a backoff or timeout after a failover.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterable
from typing import Any, Protocol

from flyq.client.cluster.metadata import MetadataCache
from flyq.client.retry import Backoff
from flyq.host.concurrency.tasks import start_loop
from flyq.model.errors import (
    BrokerShuttingDown,
    BrokerUnreachable,
    ConnectionLost,
    FencedLeaderEpoch,
    FlyqError,
    LeaseExpired,
    LogClosed,
    NotLeader,
    NotReady,
    PartitionOffline,
    RequestTimedOut,
    UnknownTopicId,
)
from flyq.model.ids import TopicPartition

SUSPECT_SECONDS = 1.0
"""Seconds without a response after which other brokers are polled for a newer leader. This is less than the 1.5 s after
which the cluster replaces an unresponsive leader (B5)."""
_FAST_POLL_SECONDS = 0.25
_FAST_POLL_PERIOD_SECONDS = 15.0
"""For this long after a failure, the polling delay is capped at `_FAST_POLL_SECONDS`, since failovers are quick."""
_STALE_BROKER_BACKOFF_SECONDS = 0.0025
_WATCH_EXPIRY_SECONDS = 60.0
"""Polling for a partition stops this long after its last `report_failed_leader` call. A caller that still needs a
leader must report the failure again."""

_LEADERSHIP_ERRORS = (
    NotLeader, FencedLeaderEpoch, LeaseExpired, UnknownTopicId, PartitionOffline, LogClosed, BrokerShuttingDown,
    BrokerUnreachable, ConnectionLost, RequestTimedOut,
)  # fmt: skip


def is_leadership_error(error: FlyqError) -> bool:
    """Whether the error suggests that the partition may have a different leader now."""
    return isinstance(error, _LEADERSHIP_ERRORS)


class WatchedCluster(Protocol):
    """The part of `Cluster` that `LeaderWatch` uses."""

    cache: MetadataCache
    backoff: Backoff

    def own(self, task: asyncio.Task[Any]) -> asyncio.Task[Any]: ...

    async def refresh(self, topics: Iterable[str], avoid: Iterable[int] = ()) -> None: ...


class NewLeaderBackoff:
    """Short retry delays for a broker whose metadata is older than the client's.

    A new leader may learn of its leadership just after the old leader has redirected clients to it. `attempts` counts
    the consecutive retries of each caller, by the `key` passed to `delay`.
    """

    def __init__(self) -> None:
        self.attempts: dict[object, int] = {}

    def delay(self, key: object, error: FlyqError, epoch: int) -> float | None:
        """Return the delay in seconds if `error` shows that the broker is behind leader epoch `epoch`, or else None.

        `key` identifies the caller whose attempts are counted.
        """
        broker_epoch = error.details.get("leader_epoch")
        is_stale = isinstance(error, NotLeader) and type(broker_epoch) is int and broker_epoch < epoch
        if not is_stale and not isinstance(error, NotReady):
            self.attempts.pop(key, None)
            return None
        attempts = self.attempts[key] = self.attempts.get(key, 0) + 1
        return _STALE_BROKER_BACKOFF_SECONDS * 2.0 ** min(attempts, 10)


class _LostLeader:
    """A partition that waits for a new leader. `broker` and `epoch` are those of the latest failed leader."""

    __slots__ = ("broker", "callbacks", "epoch", "expires_at", "failed_at", "next_poll_at")

    def __init__(self, broker: int | None, epoch: int, next_poll_at: float, failed_at: float) -> None:
        self.broker = broker
        self.epoch = epoch
        self.next_poll_at = next_poll_at
        self.failed_at = failed_at
        self.expires_at = next_poll_at + _WATCH_EXPIRY_SECONDS
        self.callbacks: dict[Callable[[], None], int] = {}
        """Each with the leader epoch that it reported."""


class LeaderWatch:
    def __init__(self, cluster: WatchedCluster, request_seconds: float) -> None:
        self._cluster = cluster
        self.suspect_seconds = min(SUSPECT_SECONDS, request_seconds / 2)
        self._loop = asyncio.get_running_loop()
        self._task: asyncio.Task[None] | None = None
        self._schedule_changed = asyncio.Event()
        self.lost_leaders: dict[TopicPartition, _LostLeader] = {}

    def has_newer_leader(self, tp: TopicPartition, epoch: int) -> bool:
        """Whether the cache has a leader with an epoch above `epoch`."""
        view = self._cluster.cache.leader(tp.topic, tp.partition)
        return view is not None and view.leader is not None and view.leader_epoch > epoch

    def report_failed_leader(
        self, tp: TopicPartition, broker: int | None, epoch: int, callback: Callable[[], None], *, after: float = 0.0
    ) -> None:
        """Report that the leader of `epoch` failed, and call `callback` once a newer leader is known.

        `broker` is the failed leader, or None if the partition had no leader. Polling starts in `after` seconds, unless
        `stop_watching` is called first.
        """
        now = self._loop.time()
        entry = self.lost_leaders.get(tp)
        if entry is None or (entry.epoch < epoch and entry.callbacks.keys() == {callback}):
            entry = self.lost_leaders[tp] = _LostLeader(broker, epoch, now + after, now)
        elif entry.epoch < epoch:
            entry.broker, entry.epoch, entry.failed_at = broker, epoch, now
        entry.next_poll_at = min(entry.next_poll_at, now + after)
        entry.expires_at = now + after + _WATCH_EXPIRY_SECONDS
        entry.callbacks[callback] = max(epoch, entry.callbacks.get(callback, epoch))
        self._schedule_changed.set()
        if self._task is None:
            self._task = self._cluster.own(start_loop("flyq-leader-watch", self._run))

    def stop_watching(self, tp: TopicPartition, callback: Callable[[], None]) -> None:
        """Remove a callback, and stop watching the partition if no other remains. Cheap if none is watched."""
        entry = self.lost_leaders.get(tp) if self.lost_leaders else None
        if entry is not None:
            entry.callbacks.pop(callback, None)
            if not entry.callbacks:
                del self.lost_leaders[tp]

    async def _run(self) -> None:
        attempt = 0
        while self.lost_leaders:
            now = self._loop.time()
            wait = min(entry.next_poll_at for entry in self.lost_leaders.values()) - now
            if wait > 0:
                self._schedule_changed.clear()
                await self._sleep(wait)
                continue
            attempt += 1
            await self._poll(attempt)
        self._task = None

    async def _sleep(self, seconds: float) -> None:
        try:
            async with asyncio.timeout(seconds):
                await self._schedule_changed.wait()
        except TimeoutError:
            return

    async def _poll(self, attempt: int) -> None:
        now = self._loop.time()
        due = {tp: entry for tp, entry in self.lost_leaders.items() if entry.next_poll_at <= now}
        avoid = {entry.broker for entry in due.values() if entry.broker is not None}
        # A failed refresh can be ignored here, because it is already reported as a `metadata_failed` event.
        with contextlib.suppress(FlyqError):
            await self._cluster.refresh({tp.topic for tp in due}, avoid)
        callbacks: dict[Callable[[], None], None] = {}
        now = self._loop.time()
        for tp, entry in due.items():
            if self.lost_leaders.get(tp) is not entry:
                continue
            for callback, epoch in list(entry.callbacks.items()):
                if self.has_newer_leader(tp, epoch):
                    callbacks[callback] = None
                    del entry.callbacks[callback]
            is_deleted = self._cluster.cache.leader(tp.topic, tp.partition) is None
            if not entry.callbacks or entry.expires_at <= now or is_deleted:
                del self.lost_leaders[tp]
            else:
                delay = self._cluster.backoff.delay(attempt)
                entry.next_poll_at = now + (
                    min(delay, _FAST_POLL_SECONDS) if now - entry.failed_at < _FAST_POLL_PERIOD_SECONDS else delay
                )
        for callback in callbacks:
            callback()
