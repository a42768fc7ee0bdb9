"""Runs a worker's fetches, acknowledgements and timers in the heartbeat thread."""

from __future__ import annotations

import asyncio
import threading
from collections import deque
from collections.abc import Callable
from contextlib import suppress

from flyq.client.cluster.cluster import Cluster
from flyq.client.queue.acknowledger import Acknowledger
from flyq.client.queue.fetcher import JobFetcher
from flyq.client.queue.locked_jobs import PREFETCH_SECONDS
from flyq.client.queue.routes import Routes
from flyq.client.queue.shared import Shared
from flyq.client.settings import ConsumerSettings
from flyq.host.clock import boot_time
from flyq.host.concurrency.tasks import start_loop

_IDLE_SECONDS = 0.5
_BUSY_SECONDS = 0.005
"""The interval of steps while jobs are waiting. Handlers then need not wake the thread for each outcome."""


class Driver:
    """Created in the application's thread. `run` runs in the heartbeat thread until it is cancelled."""

    _loop: asyncio.AbstractEventLoop
    _thread: int
    _acknowledger: Acknowledger
    _fetcher: JobFetcher

    def __init__(self, shared: Shared, topics: tuple[str, ...], settings: ConsumerSettings) -> None:
        self._shared = shared
        self._topics = topics
        self._settings = settings
        self._is_woken = False
        self._is_closed = False
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = 0.0
        self._on_drained: deque[Callable[[], None]] = deque()

    async def drain(self) -> None:
        """Wait, in the application's thread, until no fetch is open and every outcome is settled."""
        drained = asyncio.Event()
        self._on_drained.append(drained.set)
        self._shared.wake_driver()
        await drained.wait()

    async def run(self, control: Cluster, data: Cluster) -> None:
        """Fetch through the connections of `data`, and send all other requests through `control`."""
        self._loop, self._thread = asyncio.get_running_loop(), threading.get_ident()
        routes = Routes(control, self._shared, self._topics)
        self._acknowledger = Acknowledger(control, self._shared, routes)
        self._fetcher = JobFetcher(data, self._shared, routes, self._acknowledger, self._settings)
        self._shared.wake_driver = self._wake
        self._wake()
        retentions = start_loop("flyq-queue-retentions", routes.keep_retentions_current)
        try:
            await start_loop("flyq-queue-routes", routes.keep_current)
        finally:
            self._is_closed = True
            retentions.cancel()
            self._fetcher.close()
            self._acknowledger.close()

    def _wake(self) -> None:
        """Schedule a step, from any thread."""
        if self._is_woken:
            return
        self._is_woken = True
        schedule = self._loop.call_soon if threading.get_ident() == self._thread else self._loop.call_soon_threadsafe
        with suppress(RuntimeError):  # the loop is closed
            schedule(self._step)

    def _on_timer(self) -> None:
        self._timer = None
        self._step()

    def _step(self) -> None:
        if self._is_closed:
            return
        self._is_woken = False
        now = boot_time()
        try:
            due = self._advance(now)
        except Exception as error:
            self._shared.fail_unexpectedly("flyq-queue-driver", error)
            due = now + _IDLE_SECONDS  # running jobs still need their renewals
        if self._timer is None or due < self._timer_at:
            if self._timer is not None:
                self._timer.cancel()
            self._timer, self._timer_at = self._loop.call_later(due - now, self._on_timer), due

    def _advance(self, now: float) -> float:
        """Do what is due, and return when to call this again."""
        shared, jobs = self._shared, self._shared.jobs
        has_changed, overdue = jobs.review(now)
        interval = PREFETCH_SECONDS if jobs.running_count or jobs.unsettled else _IDLE_SECONDS
        if has_changed:
            shared.notify()
        for job in overdue:
            shared.overdue(job)
        # Fetches end first, so that they do not get the returned jobs again.
        due = min(self._fetcher.step(now), self._acknowledger.step(now))
        due = min(due, now + (_BUSY_SECONDS if jobs.waiting_count else interval))
        while self._on_drained and not jobs.unsettled and not self._fetcher.has_open_fetches:
            shared.post(self._on_drained.popleft())
        return due
