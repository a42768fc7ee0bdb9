"""Kill a leader and measure the longest outage that a client sees on its partitions."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Iterable, Mapping
from types import TracebackType
from typing import TYPE_CHECKING

from flyq.host.clock import Clock, SystemClock
from flyq.model.errors import FlyqError

if TYPE_CHECKING:
    from flyq.testing import LocalCluster


class Outage:
    """Told of all that partitions serve, and of one kill; says how long nothing came."""

    def __init__(self, clock: Clock | None = None) -> None:
        self._clock = clock or SystemClock()
        self._since: dict[int, float] = {}
        """For each partition that the killed broker led: when it last served, at the earliest the kill."""
        self._awaited: set[int] | None = None
        self._back = asyncio.Event()
        self.seconds = 0.0
        """The longest time without service of a partition, so far."""
        self.partition = -1
        """Which one that was; -1 = nothing was served after the kill."""

    def killed(self, partitions: Iterable[int]) -> None:
        """The broker that led these is dead."""
        self._since = dict.fromkeys(partitions, self._clock.monotonic())

    def served(self, partition: int) -> None:
        """Something was acknowledged or read."""
        since = self._since.get(partition)
        if since is None:
            return
        now = self._since[partition] = self._clock.monotonic()
        if now - since > self.seconds or self.partition < 0:
            self.seconds, self.partition = now - since, partition
        if self._awaited is not None:
            self._awaited.discard(partition)
            if not self._awaited:
                self._back.set()

    async def over(self) -> None:
        """Wait until each of the partitions serves again. What comes before this call may have been under way when
        the broker died: it is called once others lead."""
        self._awaited = set(self._since)
        await self._back.wait()


class Kill:
    """One kill -9 in the middle of a job, and what follows: others lead, they serve, the broker is started again, every
    replica is in sync. An async context manager around the job; left without an error, all of that has come to pass."""

    def __init__(
        self, cluster: LocalCluster, topic: str, doing: str, spare: Iterable[int] = (), clock: Clock | None = None
    ) -> None:
        self.broker_id = -1
        self.doing = doing
        self.outage = Outage(clock)
        self._cluster, self._topic, self._spare = cluster, topic, frozenset(spare)
        self._clock = clock or SystemClock()
        self._struck = asyncio.Event()
        self._finished = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    async def __aenter__(self) -> Kill:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._finished.set()
        if self._task is None:
            if error is None:
                raise FlyqError(f"{self.doing} ended before a broker was killed: too few records")
            return
        if error is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)
            return
        await self._task

    def begin(self, unfinished: Mapping[int, int]) -> None:
        """Kill the leader of the partition with most left to do, but none of the spared; only the first call does."""
        if self._task is None:
            self._task = asyncio.ensure_future(self._run(unfinished))

    async def struck(self) -> None:
        """Wait until the broker is dead."""
        await self._struck.wait()

    async def _run(self, unfinished: Mapping[int, int]) -> None:
        try:
            began, led = await self._strike(unfinished)
        finally:
            self._struck.set()
        await self._cluster.wait_for_failover(self._topic, led, self.broker_id)
        await self._until_served()
        say(f"  {self.doing}: failover complete; restarting broker {self.broker_id}")
        await self._cluster.restart(self.broker_id)
        await self._cluster.wait_in_sync(self._topic)
        seconds = self._clock.monotonic() - began
        say(f"  {self.doing}: every replica is in sync again, {seconds:.1f} s after the kill")

    async def _strike(self, unfinished: Mapping[int, int]) -> tuple[float, list[int]]:
        """When the broker was killed, and what it led."""
        states = await self._cluster.partitions(self._topic)
        leaders = {state.partition: state.leader for state in states if state.leader is not None}
        chosen = [(unfinished.get(p, 0), p) for p, leader in leaders.items() if leader not in self._spare]
        if not chosen:
            raise FlyqError(f"no other broker leads a partition of {self._topic}")
        self.broker_id = leaders[max(chosen)[1]]
        led = sorted(p for p, leader in leaders.items() if leader == self.broker_id)
        began = self._clock.monotonic()
        self.outage.killed(led)
        await self._cluster.kill(self.broker_id)
        names = ", ".join(map(str, led))
        say(f"  {self.doing}: kill -9 of broker {self.broker_id}, which leads partitions {names}")
        return began, led

    async def _until_served(self) -> None:
        """Or until the job has nothing more for these partitions."""
        waiting = [asyncio.ensure_future(self.outage.over()), asyncio.ensure_future(self._finished.wait())]
        try:
            await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for one in waiting:
                one.cancel()

    def verdict(self) -> str:
        """One line for the end. Raises `FlyqError` when nobody was kept waiting: then nothing was shown."""
        if self.outage.partition < 0:
            raise FlyqError(f"{self.doing}: no partition of broker {self.broker_id} was used after the kill")
        return (
            f"time without service while {self.doing}: {self.outage.seconds:.2f} s "
            f"(broker {self.broker_id} killed, partition {self.outage.partition})"
        )


def say(text: str) -> None:
    """A line on standard output, in place of the bar that may be drawn on the same terminal."""
    if sys.stderr.isatty():
        sys.stderr.write("\r\x1b[K")
        sys.stderr.flush()
    print(text, flush=True)
