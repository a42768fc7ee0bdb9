"""Kill a leader and measure the longest outage that a client sees on the partitions of that leader."""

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
    """Measures the longest gap in service on the partitions that a killed broker led."""

    def __init__(self, clock: Clock | None = None) -> None:
        self._clock = clock or SystemClock()
        self._last_served: dict[int, float] = {}
        """For each affected partition, the time of its last response or of the kill, whichever is later."""
        self._unrecovered_partitions: set[int] | None = None
        self._recovered = asyncio.Event()
        self.seconds = 0.0
        """The longest gap so far."""
        self.partition = -1
        """The partition with the longest gap, or -1 if none has responded since the kill."""

    def record_kill(self, partitions: Iterable[int]) -> None:
        """Start measuring: the leader of these partitions is being killed."""
        self._last_served = dict.fromkeys(partitions, self._clock.monotonic())

    def record_response(self, partition: int) -> None:
        """Record an acknowledgement or a read on a partition."""
        since = self._last_served.get(partition)
        if since is None:
            return
        now = self._last_served[partition] = self._clock.monotonic()
        if now - since > self.seconds or self.partition < 0:
            self.seconds, self.partition = now - since, partition
        if self._unrecovered_partitions is not None:
            self._unrecovered_partitions.discard(partition)
            if not self._unrecovered_partitions:
                self._recovered.set()

    async def wait_recovered(self) -> None:
        """Wait until each affected partition responds again.

        Call this after failover. Earlier responses do not count: they may have been in flight during the kill.
        """
        self._unrecovered_partitions = set(self._last_served)
        await self._recovered.wait()


class LeaderKill:
    """An async context manager that kills one leader with SIGKILL during a phase of the demo.

    A normal exit waits until failover is complete, the broker has restarted and every replica is in sync.
    """

    def __init__(
        self, cluster: LocalCluster, topic: str, phase: str, excluded: Iterable[int] = (), clock: Clock | None = None
    ) -> None:
        self.broker_id = -1
        self.phase = phase
        self.outage = Outage(clock)
        self._cluster, self._topic, self._excluded = cluster, topic, frozenset(excluded)
        self._clock = clock or SystemClock()
        self._killed = asyncio.Event()
        self._finished = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    async def __aenter__(self) -> LeaderKill:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._finished.set()
        if self._task is None:
            if error is None:
                raise FlyqError(f"{self.phase} ended before a broker was killed: too few records")
            return
        if error is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)
            return
        await self._task

    def begin(self, remaining_by_partition: Mapping[int, int]) -> None:
        """Kill the leader of the partition with the most work left, skipping `excluded` brokers.

        Only the first call has an effect.
        """
        if self._task is None:
            self._task = asyncio.ensure_future(self._run(remaining_by_partition))

    async def wait_killed(self) -> None:
        """Wait until the broker is dead."""
        await self._killed.wait()

    async def _run(self, remaining_by_partition: Mapping[int, int]) -> None:
        try:
            began, led = await self._kill_leader(remaining_by_partition)
        finally:
            self._killed.set()
        await self._cluster.wait_for_failover(self._topic, led, self.broker_id)
        await self._until_served()
        print_line(f"  {self.phase}: failover complete; restarting broker {self.broker_id}")
        await self._cluster.restart(self.broker_id)
        await self._cluster.wait_in_sync(self._topic)
        seconds = self._clock.monotonic() - began
        print_line(f"  {self.phase}: every replica is in sync again, {seconds:.1f} s after the kill")

    async def _kill_leader(self, remaining_by_partition: Mapping[int, int]) -> tuple[float, list[int]]:
        """Kill the broker. Return the time of the kill and the partitions that it led."""
        states = await self._cluster.partitions(self._topic)
        leaders = {state.partition: state.leader for state in states if state.leader is not None}
        candidates = [
            (remaining_by_partition.get(p, 0), p) for p, leader in leaders.items() if leader not in self._excluded
        ]
        if not candidates:
            raise FlyqError(f"no broker that may be killed leads a partition of {self._topic}")
        self.broker_id = leaders[max(candidates)[1]]
        led = sorted(p for p, leader in leaders.items() if leader == self.broker_id)
        began = self._clock.monotonic()
        self.outage.record_kill(led)
        await self._cluster.kill(self.broker_id)
        names = ", ".join(map(str, led))
        print_line(f"  {self.phase}: kill -9 of broker {self.broker_id}, which leads partitions {names}")
        return began, led

    async def _until_served(self) -> None:
        """Wait until the affected partitions respond again or the phase ends."""
        waiting = [asyncio.ensure_future(self.outage.wait_recovered()), asyncio.ensure_future(self._finished.wait())]
        try:
            await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in waiting:
                task.cancel()

    def summary(self) -> str:
        """Return a summary line. Raises `FlyqError` if no affected partition was used, so nothing was measured."""
        if self.outage.partition < 0:
            raise FlyqError(f"{self.phase}: no partition of broker {self.broker_id} was used after the kill")
        return (
            f"time without service while {self.phase}: {self.outage.seconds:.2f} s "
            f"(broker {self.broker_id} killed, partition {self.outage.partition})"
        )


def print_line(text: str) -> None:
    """Print a line on standard output, first clearing the progress display from the terminal."""
    if sys.stderr.isatty():
        sys.stderr.write("\r\x1b[K")
        sys.stderr.flush()
    print(text, flush=True)
