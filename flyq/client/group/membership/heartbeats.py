"""The heartbeat thread, which finds group coordinators and sends the requests that `GroupMember` produces.

It has its own event loop and connections and never runs application code, so a blocked application cannot stall it.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from typing import Any

from flyq.client.cluster.cluster import Cluster
from flyq.client.events import Notifier
from flyq.client.group.membership.member import FindCoordinator, Send
from flyq.client.group.membership.membership import Membership
from flyq.host.concurrency.own_thread import in_own_thread
from flyq.host.concurrency.tasks import start_loop
from flyq.host.concurrency.threads import loop_thread, new_event_loop
from flyq.model.errors import (
    BrokerUnreachable,
    FlyqError,
    NotAvailable,
    NotCoordinator,
    RequestTimedOut,
    error_from_code,
)
from flyq.model.messages.core import error_fields
from flyq.model.messages.group import GroupHeartbeatRequest, GroupHeartbeatResponse
from flyq.model.messages.offset import FindCoordinatorRequest, FindCoordinatorResponse
from flyq.model.messages.share import ShareHeartbeatRequest
from flyq.protocol import apis

OVERDUE_SECONDS = 1.5
"""After this long without a response, the coordinator is looked up again. A late response is still accepted."""
REQUEST_TIMEOUT_SECONDS = 10.0
LOOKUP_INTERVAL_SECONDS = 0.3
MAX_SLEEP_SECONDS = 1.0
"""The longest time between checks of a member's deadlines. A system suspend counts towards these deadlines but not
towards the event loop's timers, so a long sleep could overrun a deadline."""
CLOSE_SECONDS = 2.0


class _CountingNotifier(Notifier):
    """Counts events without reporting them, because the client's main connections report the same events."""

    def emit(self, kind: str, message: str, *, quiet: bool = False, **facts: Any) -> None:
        self.counts[kind] += 1


class Heartbeats:
    """A client's heartbeat thread, which the first call to `add` starts.

    `make_cluster` is called in the thread's event loop to create the thread's own connections and metadata cache.
    """

    def __init__(self, make_cluster: Callable[[Notifier], Cluster], clock: Callable[[], float]) -> None:
        self.clock = clock
        self._make_cluster = make_cluster
        self._thread: threading.Thread | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._cluster: Cluster | None = None
        self._drivers: set[_Driver] = set()
        self._stop: asyncio.Event | None = None

    def add(self, membership: Membership) -> None:
        """Send heartbeats for a membership until it has left its group. May be called from any thread."""
        if self._thread is None:
            self._started = threading.Event()  # not sooner, because gevent may patch after the client is created
            self._thread = threading.Thread(target=self._run, name="flyq-heartbeats", daemon=True)
            self._thread.start()
            self._started.wait()
        self._call(self._begin, membership)

    def drop(self, membership: Membership) -> None:
        """Stop sending heartbeats for a membership, whether or not it has left its group."""
        self._call(self._end, membership)

    def run(self, work: Callable[[Cluster, Cluster], Coroutine[Any, Any, None]]) -> Future[None]:
        """Run a queue worker's requests in the thread, after `add`, until the result is cancelled.

        `work` gets the thread's connections, and further ones of its own for large responses.
        """

        async def with_connections() -> None:
            assert self._cluster is not None
            own = self._make_cluster(_CountingNotifier())
            own.cache = self._cluster.cache
            try:
                await work(self._cluster, own)
            finally:
                await own.aclose()

        assert self._loop is not None
        return asyncio.run_coroutine_threadsafe(with_connections(), self._loop)

    def _call(self, function: Callable[..., None], *args: Any) -> None:
        try:
            if self._loop is not None:
                self._loop.call_soon_threadsafe(function, *args)
        except RuntimeError:
            return  # the thread has ended

    async def aclose(self) -> None:
        """Stop the thread, waiting at most a second longer than `CLOSE_SECONDS`."""
        if self._thread is None:
            return
        self._call(self._set_stop)
        await in_own_thread(self._thread.join, CLOSE_SECONDS + 1)

    def _set_stop(self) -> None:
        assert self._stop is not None
        self._stop.set()

    # -- in the thread ---------------------------------------------------------------------------------------

    def _run(self) -> None:
        try:
            with loop_thread(), asyncio.Runner(loop_factory=new_event_loop) as runner:
                runner.run(self._main())
        finally:
            self._started.set()  # unblocks `add` if startup failed

    async def _main(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._stop = asyncio.Event()
        self._cluster = cluster = self._make_cluster(_CountingNotifier())
        self._started.set()
        try:
            await self._stop.wait()
        finally:
            for driver in list(self._drivers):
                driver.end()
            await cluster.aclose()

    def _begin(self, membership: Membership) -> None:
        assert self._cluster is not None and self._loop is not None
        driver = _Driver(self._cluster, membership, self.clock)
        self._drivers.add(driver)
        membership.wake_driver = lambda: self._call(driver.wake)
        driver.begin(lambda: self._drivers.discard(driver))

    def _end(self, membership: Membership) -> None:
        for driver in [d for d in self._drivers if d.membership is membership]:
            driver.end()


class _Driver:
    """Sends one membership's heartbeats and coordinator lookups, in the heartbeat thread."""

    def __init__(self, cluster: Cluster, membership: Membership, clock: Callable[[], float]) -> None:
        self.membership = membership
        self._cluster = cluster
        self._clock = clock
        self._loop = asyncio.get_running_loop()
        self._woken = asyncio.Event()
        self._coordinator: int | None = None
        self._lookup_task: asyncio.Task[None] | None = None
        self._last_lookup_at = float("-inf")
        self._tasks: set[asyncio.Task[None]] = set()

    def begin(self, ended: Callable[[], None]) -> None:
        """Send heartbeats until the member has left its group or `end` is called, then call `ended`."""
        self._track(start_loop("flyq-heartbeats", self._drive)).add_done_callback(lambda _: ended())

    def wake(self) -> None:
        self._woken.set()

    def end(self) -> None:
        for task in self._tasks:
            task.cancel()

    def _track(self, task: asyncio.Task[None]) -> asyncio.Task[None]:
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)
        return task

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and task.exception() is not None:
            self._loop.call_exception_handler(
                {"message": "the group heartbeat task failed", "exception": task.exception(), "task": task}
            )

    async def _drive(self) -> None:
        while not self.membership.has_left:
            self._woken.clear()
            requests, due = self.membership.step()
            self._execute(requests)
            try:
                async with asyncio.timeout(min(max(due - self._clock(), 0.0), MAX_SLEEP_SECONDS)):
                    await self._woken.wait()
            except TimeoutError:
                continue
        self.end()

    def _execute(self, requests: list[Send | FindCoordinator]) -> None:
        for request in requests:
            if isinstance(request, Send):
                self._track(self._loop.create_task(self._send(request.request)))
            else:
                self._start_lookup()

    # -- heartbeats ------------------------------------------------------------------------------------------

    async def _send(self, request: GroupHeartbeatRequest) -> None:
        """Send one heartbeat. If the response is overdue, keep waiting, but also look up the coordinator again."""
        request_task = self._loop.create_task(self._request_heartbeat(request))
        try:
            done, _ = await asyncio.wait([request_task], timeout=OVERDUE_SECONDS)
            if not done:
                message = self._cluster.explain(f"the group coordinator has not responded for {OVERDUE_SECONDS:g} s")
                self._execute(self.membership.failed(request, RequestTimedOut(message)))
                self.wake()
            await self._handle_response(request, request_task)
        finally:
            request_task.cancel()
        self.wake()

    async def _handle_response(
        self, request: GroupHeartbeatRequest, request_task: asyncio.Task[GroupHeartbeatResponse]
    ) -> None:
        try:
            response = await request_task
        except FlyqError as error:
            if isinstance(error, RequestTimedOut):
                return  # `_send` has already reported the timeout
            if error.retriable:
                self._coordinator = None
                self._execute(self.membership.failed(request, error))
                return
            response = GroupHeartbeatResponse(
                seq=request.seq, leader_epoch=self.membership.leader_epoch, **error_fields(error)
            )
        if response.error == NotCoordinator.code:
            self._coordinator = None
        self._execute(self.membership.on_response(request, response))

    async def _request_heartbeat(self, request: GroupHeartbeatRequest) -> GroupHeartbeatResponse:
        if self._coordinator is None:
            self._start_lookup()
            assert self._lookup_task is not None
            # Without a timeout, all heartbeats of a long outage would be sent together at its end.
            done, _ = await asyncio.wait([self._lookup_task], timeout=REQUEST_TIMEOUT_SECONDS)
            if not done:
                raise RequestTimedOut("the group coordinator was not found in time")
        broker = self._coordinator
        if broker is None:
            raise NotAvailable(self._cluster.explain("the group coordinator is unknown"))
        connection = await self._cluster.connection(broker)
        api = apis.SHARE_HEARTBEAT if isinstance(request, ShareHeartbeatRequest) else apis.GROUP_HEARTBEAT
        response, _ = await self._cluster.request(
            connection, api, request, GroupHeartbeatResponse, timeout=REQUEST_TIMEOUT_SECONDS
        )
        return response

    # -- the coordinator -------------------------------------------------------------------------------------

    def _start_lookup(self) -> None:
        if self._lookup_task is None or self._lookup_task.done():
            self._lookup_task = self._track(start_loop("flyq-find-coordinator", self._find_coordinator))

    async def _find_coordinator(self) -> None:
        """Look up the coordinator until it is found, at most once every `LOOKUP_INTERVAL_SECONDS`."""
        while not self.membership.has_left:
            wait = self._last_lookup_at + LOOKUP_INTERVAL_SECONDS - self._loop.time()
            if wait > 0:
                await asyncio.sleep(wait)
            self._last_lookup_at = self._loop.time()
            try:
                response = await self._cluster.request_any_broker(
                    apis.FIND_COORDINATOR, FindCoordinatorRequest(self.membership.group), FindCoordinatorResponse
                )
                if response.error:
                    raise error_from_code(response.error, response.message, response.details)
                if response.coordinator not in self._cluster.cache.brokers:
                    await self._cluster.refresh(())
                if response.coordinator not in self._cluster.cache.brokers:
                    raise BrokerUnreachable(f"the metadata has no address for broker {response.coordinator}")
            except FlyqError as error:
                self.membership.lookup_failed(error)
                continue
            if response.leader_epoch >= self.membership.leader_epoch:  # an older epoch comes from a lagging broker
                self._coordinator = response.coordinator
                self.membership.coordinator_found(response.leader_epoch)
                self.wake()
                return
