"""Sends the periodic jobs of one topic while this worker is elected.

The election, by a consumer group, only saves work: fencing makes two schedulers safe. After a failure the outcome of a
transaction may be unknown, so the scheduler leaves the group, and its successor reads the states again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextvars import Context
from math import inf

from msgspec.structs import replace

from flyq.client.admin.admin import Admin
from flyq.client.cluster.cluster import Cluster
from flyq.client.events import log
from flyq.client.group.consumer import GroupConsumer
from flyq.client.group.membership.heartbeats import Heartbeats
from flyq.client.periodic.schedule import STATE_PREFIX, Schedule
from flyq.client.periodic.state import CLOCK_TOLERANCE_MS, FUTURE_TICK, State, adopt, after_tick
from flyq.client.periodic.store import StateWriter, create_topic, read_states
from flyq.client.settings import ConsumerSettings, GroupSettings
from flyq.host.clock import SystemClock
from flyq.host.concurrency.tasks import start_loop
from flyq.model.errors import FlyqError, InvalidRecord, NotAuthorized, RecordTooLarge, TransactionAborted, UnknownTopic
from flyq.model.ids import TopicPartition

_clock = SystemClock()

_SESSION_MS = 6_000
_BLOCKED_MS = 30_000
"""A worker whose event loop is blocked for this long loses the election."""
_POLL_MS = 1_000
_REJOIN_SECONDS = 1.0
_RETRY_SECONDS = 5.0
_REPEAT_LOG_SECONDS = 60.0
_FIRST_COMPARE_SECONDS, _COMPARE_SECONDS = 15.0, 300.0
_REJECTIONS = (TransactionAborted, InvalidRecord, NotAuthorized, RecordTooLarge, UnknownTopic)
"""The errors after which a transaction is known not to have committed."""


class Scheduler:
    def __init__(self, cluster: Cluster, heartbeats: Heartbeats, topic: str, schedules: Mapping[str, Schedule]) -> None:
        self._cluster = cluster
        self._heartbeats = heartbeats
        self._topic, self._name = topic, STATE_PREFIX + topic
        self._schedules = schedules
        self._is_prepared = False
        self._since_ms = _clock.wall_ms()
        self._quiet_until: dict[str | None, float] = {}

    async def check_access(self) -> None:
        """Create the state's topic and group. Raises `NotAuthorized`; other failures are retried after `start`."""
        try:
            for warning in await self._prepare():
                log.warning("%s", warning)
        except NotAuthorized as error:
            raise NotAuthorized(f"the schedules of topic {self._topic!r}: {error.message}", error.details) from None
        except FlyqError as error:
            self._report(None, error.message)

    def start(self, delay: float = 0) -> asyncio.Task[None]:
        """Return a task that is safe to cancel at any time. It does not continue the caller's trace."""
        return Context().run(lambda: start_loop("flyq-scheduler", self._keep_scheduling, delay))

    async def _prepare(self) -> list[str]:
        """Return the warnings about an existing topic."""
        admin = Admin(self._cluster)
        warnings = await create_topic(admin, self._name)
        await admin.alter_group(self._name, {"session.timeout.ms": _SESSION_MS, "heartbeat.interval.ms": _POLL_MS})
        self._is_prepared = True
        return warnings

    async def _keep_scheduling(self, delay: float) -> None:
        task = asyncio.current_task()
        await asyncio.sleep(delay)
        while True:
            try:
                if not self._is_prepared:
                    await self._prepare()
                await self._stand_for_election()
            except FlyqError as error:
                if task is not None and task.cancelling():  # an error during clean-up replaced the cancellation
                    return
                self._is_prepared = False
                self._report(None, error.message)
                await asyncio.sleep(_RETRY_SECONDS if isinstance(error, NotAuthorized) else _REJOIN_SECONDS)

    async def _stand_for_election(self) -> None:
        group = GroupSettings(group_id=self._name.encode(), max_poll_interval_ms=_BLOCKED_MS, enable_auto_commit=False)
        member: GroupConsumer
        member = GroupConsumer(self._cluster, ConsumerSettings(), [self._name], (), group, self._heartbeats)
        async with member:
            compare_at = _clock.monotonic() + _FIRST_COMPARE_SECONDS
            while True:
                if await self._is_elected(member, _POLL_MS // 4):
                    async with StateWriter(self._cluster, self._name) as writer:
                        await self._send_ticks(member, writer)
                elif _clock.monotonic() >= compare_at:
                    compare_at = _clock.monotonic() + _COMPARE_SECONDS
                    await self._compare_with_elected()

    async def _is_elected(self, member: GroupConsumer, wait_ms: int) -> bool:
        await member.getmany(timeout_ms=wait_ms)
        return TopicPartition(self._name, 0) in member.assignment

    async def _compare_with_elected(self) -> None:
        states = await read_states(self._cluster, self._name)
        for name, schedule in self._schedules.items():
            if (state := states.get(name)) is None or state.removed or state.rule != schedule.rule:
                self._report(name, "the elected worker has other schedules; give all workers the same ones")

    async def _adopt(self, writer: StateWriter, stored: Mapping[str, State], now_ms: int) -> dict[str, State]:
        states = adopt(self._schedules, stored, self._since_ms, now_ms)
        if changed := {name: state for name, state in states.items() if state != stored.get(name)}:
            await writer.commit(changed)
        for name in self._schedules:
            if states[name].has_future_tick(now_ms):
                self._report(name, FUTURE_TICK)
        return states

    async def _send_ticks(self, member: GroupConsumer, writer: StateWriter) -> None:
        states = await self._adopt(writer, await read_states(self._cluster, self._name), now_ms := _clock.wall_ms())
        log.info("this worker now sends the periodic jobs of topic %s", self._topic)
        wait_ms, retry_at = 0, dict.fromkeys(self._schedules, -inf)
        while await self._is_elected(member, wait_ms):
            now, now_ms, previous_ms = _clock.monotonic(), _clock.wall_ms(), now_ms
            if now_ms < previous_ms - CLOCK_TOLERANCE_MS:
                states = await self._adopt(writer, states, now_ms)
            # A schedule that has failed counts as due from its retry on, so that it cannot starve the others.
            wait, name = min((max(states[n].next_ms - now_ms, (at - now) * 1000), n) for n, at in retry_at.items())
            wait_ms = int(min(max(wait, 0), _POLL_MS))
            if wait <= 0:
                states[name] = await self._fire(writer, self._schedules[name], states[name])
                retry_at[name] = _clock.monotonic() + _RETRY_SECONDS if states[name].error else -inf

    async def _fire(self, writer: StateWriter, schedule: Schedule, state: State) -> State:
        """Send the due tick or store why it was refused, and return the new state."""
        following = after_tick(schedule, state, _clock.wall_ms())
        try:
            await writer.commit({schedule.name: following}, schedule)
        except _REJECTIONS as error:
            following = replace(state, error=str(error.__cause__ or error) or type(error).__name__)
            self._report(schedule.name, following.error)
            await writer.commit({schedule.name: following})  # raises unless only the job was at fault
            if isinstance(cause := error.__cause__ or error, NotAuthorized):
                raise cause from None  # another worker may have the permission
        return following

    def _report(self, name: str | None, reason: str) -> None:
        if not (quiet := _clock.monotonic() < self._quiet_until.get(name, -inf)):
            self._quiet_until[name] = _clock.monotonic() + _REPEAT_LOG_SECONDS
        subject = "the schedules" if name is None else f"schedule {name!r}"
        message = f"{subject} of topic {self._topic!r} cannot fire for now: {reason}"
        self._cluster.events.emit("schedule_failed", message, quiet=quiet, topic=self._topic, schedule=name)
