"""Joins and leaves a worker's share group, and starts and stops its driver."""

from __future__ import annotations

import asyncio
import os
from concurrent.futures import Future
from contextlib import suppress

from flyq.client.cluster.cluster import Cluster
from flyq.client.group.membership.heartbeats import Heartbeats
from flyq.client.group.membership.member import GroupMember
from flyq.client.group.membership.membership import (
    Accepted,
    Event,
    HeartbeatFailed,
    Joined,
    Left,
    Membership,
    PauseChanged,
)
from flyq.client.queue.driver import Driver
from flyq.client.queue.shared import Shared
from flyq.client.settings import ConsumerSettings
from flyq.model.errors import RequestTimedOut

_ID_BYTES = 16
_OUTPUT_FRACTION = 0.8
"""The fraction of the close timeout for which accepts wait for earlier sends. The rest is for returning their jobs."""
_LEAVE_SECONDS = 1.0
"""A member that could not leave holds no records, so there is little reason to wait."""


class WorkerSession:
    """Runs in the application's event loop."""

    def __init__(
        self,
        cluster: Cluster,
        heartbeats: Heartbeats,
        shared: Shared,
        topics: tuple[str, ...],
        settings: ConsumerSettings,
    ) -> None:
        self.shared = shared
        self._cluster = cluster
        self._heartbeats = heartbeats
        self._driver = Driver(shared, topics, settings)
        self._driving: Future[None] | None = None
        member = GroupMember(shared.group, topics, heartbeats.clock(), lambda: os.urandom(_ID_BYTES), share=True)
        self._membership = Membership(member, heartbeats.clock, lambda events: shared.post(self._on_events, events))
        self._membership.mark_waiting()  # the job timeout replaces `max_poll_interval_ms`
        self._has_response = asyncio.Event()
        self._has_left = asyncio.Event()

    async def join(self) -> None:
        """Raises if the group rejects the worker. After `request_timeout_ms`, joining continues in the background."""
        self._heartbeats.add(self._membership)
        self._driving = self._heartbeats.run(self._driver.run)
        with suppress(TimeoutError):
            async with asyncio.timeout(self._cluster.settings.request_timeout_ms / 1000):
                await self._has_response.wait()
        self.shared.raise_error()

    async def drain(self) -> None:
        """Stop fetching, return the jobs that have not started, and wait until all outcomes are stored."""
        self.shared.jobs.stop_reading()
        if self._driving is None:
            return
        seconds = self._cluster.settings.close_timeout_ms / 1000
        accepts = self.shared.accepts
        self.shared.gate.is_closing = True
        is_drained = await self._wait_until_drained(seconds * _OUTPUT_FRACTION)
        message = self._cluster.explain("the worker stopped before the process's earlier sends were acknowledged")
        if count := accepts.give_up(RequestTimedOut(message)):
            message += f", so {count} finished jobs will run again"
            self._cluster.events.emit("commit_failed", message, error="RequestTimedOut", jobs=count)
        if not is_drained:
            await self._wait_until_drained(seconds * (1 - _OUTPUT_FRACTION))
        self.shared.gate.is_closing = False
        if count := self.shared.jobs.unsettled:
            message = f"the outcomes of {count} jobs were not confirmed within {seconds:g} s, so they may run again"
            self._cluster.events.emit(
                "commit_failed", self._cluster.explain(message), error="RequestTimedOut", jobs=count
            )

    async def _wait_until_drained(self, seconds: float) -> bool:
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._driver.drain()
                return True
        return False

    async def leave(self) -> None:
        self._has_response.set()
        if self._driving is None:
            return
        self._driving.cancel()
        self._driving = None
        self._membership.leave()
        try:
            if self.shared.member is not None:
                with suppress(TimeoutError):
                    async with asyncio.timeout(_LEAVE_SECONDS):
                        await self._has_left.wait()
        finally:
            self._heartbeats.drop(self._membership)

    def _on_events(self, events: list[Event]) -> None:
        shared, emit = self.shared, self._cluster.events.emit
        group = shared.group.decode(errors="backslashreplace")
        for event in events:
            match event:
                case Joined(member):
                    shared.member = member
                    shared.wake_driver()
                    self._has_response.set()
                    emit("group_joined", f"joined share group {group!r}", group=group, member=member.hex())
                case HeartbeatFailed(error, fatal=True):
                    shared.fail(error)
                    self._has_response.set()
                case HeartbeatFailed(error):
                    emit("group_trouble", f"share group {group!r}: {error.message}", error=type(error).__name__)
                case Accepted():
                    shared.error = None
                case PauseChanged(kind, message):
                    emit(kind, f"share group {group!r}: {message}", group=group)
                case Left():
                    self._has_left.set()
                    emit("group_left", f"left share group {group!r}", group=group)
