"""A group of member processes at work on a topic of a cluster, and what must hold of it: every acknowledged record
handled at least once, committed offsets that never go back, and at the end nothing left to do."""

from __future__ import annotations

import asyncio
import itertools
import signal
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from types import TracebackType

import flyq
from flyq.client.api import Client
from flyq.client.producer.batch import Delivery
from flyq.model.errors import FlyqError
from flyq.model.ids import TopicPartition
from tests.support.cluster import ProcessCluster
from tests.support.commands import environment
from tests.support.warm_process import WarmProcess

_LOOK_SECONDS = 0.1
_BURST = 10
"""Records that go to a partition at once, before the next one has its turn."""


class MemberProcess:
    """One member."""

    def __init__(self, path: Path, process: WarmProcess) -> None:
        self.path = path
        self.process = process

    def handled(self) -> list[tuple[int, int]]:
        """(partition, offset) of what it has handled; a line that a kill has cut does not count."""
        lines = self.path.read_bytes().split(b"\n")[:-1] if self.path.exists() else []
        return [(int(p), int(o)) for p, o in (line.split() for line in lines)]

    async def kill(self) -> None:
        """kill -9."""
        self.process.send_signal(signal.SIGKILL)
        await self.process.wait()

    async def stop(self) -> int:
        """SIGTERM; the exit code."""
        self.process.send_signal(signal.SIGTERM)
        return await asyncio.wait_for(self.process.wait(), 20)

    def pause(self) -> None:
        """SIGSTOP."""
        self.process.send_signal(signal.SIGSTOP)

    def resume(self) -> None:
        """SIGCONT."""
        self.process.send_signal(signal.SIGCONT)


class GroupAtWork:
    """An async context manager: a topic with traffic, and as many members as `start` has begun."""

    def __init__(
        self, cluster: ProcessCluster, partitions: int = 12, *, rate: float = 600.0, heartbeat_ms: int = 0
    ) -> None:
        self.cluster = cluster
        self.partitions = partitions
        self.members: list[MemberProcess] = []
        self.acked: set[tuple[int, int]] = set()
        self.went_back: list[str] = []
        self.looks = 0
        self._rate = rate
        self._heartbeat_ms = heartbeat_ms
        """How often members ask for what is new; 0 = the group's default."""
        self._numbers = itertools.count(1)
        self._client: Client = flyq.connect(cluster.bootstrap, client_id="work", request_timeout_ms=10_000)
        self._tasks: list[asyncio.Task[None]] = []
        self._stopping = False

    async def __aenter__(self) -> GroupAtWork:
        await self._client.start()
        await self._client.admin.create_topics(
            {"work": {"num_partitions": self.partitions, "replication_factor": len(self.cluster.nodes)}}
        )
        if self._heartbeat_ms:  # a group that has committed something can be configured before it has members
            await self._client.admin.reset_group_offsets("crew", {TopicPartition("work", 0): 0})
            await self._client.admin.alter_group("crew", {"heartbeat.interval.ms": self._heartbeat_ms})
        self._tasks = [asyncio.ensure_future(self._produce()), asyncio.ensure_future(self._watch())]
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        for member in self.members:
            if member.process.returncode is None:
                await member.kill()
        await self._client.aclose()

    async def start(self, count: int, mode: str = "iterate") -> list[MemberProcess]:
        """More members."""
        new = []
        for _ in range(count):
            number = next(self._numbers)
            path = Path(self.cluster.folder) / f"member-{number}.txt"
            command = ["tests.support.group_process", ",".join(self._bootstrap()), "work", "crew", str(path), mode]
            log = Path(self.cluster.folder) / f"member-{number}.log"
            new.append(MemberProcess(path, WarmProcess(command, environment(), log)))
        self.members += new
        return new

    def _bootstrap(self) -> list[str]:
        found = self.cluster.bootstrap
        return [found] if isinstance(found, str) else list(found)

    async def _produce(self) -> None:
        async with self._client.producer() as producer:
            for burst in itertools.count():
                if self._stopping:
                    break
                for number in range(burst * _BURST, (burst + 1) * _BURST):
                    delivery = await producer.send("work", b"%d" % number, partition=burst % self.partitions)
                    delivery.add_done_callback(self._delivered)
                await asyncio.sleep(_BURST / self._rate)
            await producer.flush()

    def _delivered(self, delivery: Delivery) -> None:
        if delivery.exception() is None:
            meta = delivery.result()
            self.acked.add((meta.partition, meta.offset))

    async def _watch(self) -> None:
        """Offsets never go back."""
        last: dict[TopicPartition, int] = {}
        while True:
            try:
                for tp, at in (await self._client.admin.group_offsets("crew")).items():
                    if at.offset < last.get(tp, 0):
                        self.went_back.append(f"{tp} from {last[tp]} to {at.offset}")
                    last[tp] = max(at.offset, last.get(tp, 0))
                self.looks += 1
            except FlyqError:
                pass  # nobody answers now; the next look tells
            await asyncio.sleep(_LOOK_SECONDS)

    def handled(self) -> Counter[tuple[int, int]]:
        """By how often."""
        return Counter(place for member in self.members for place in member.handled())

    async def progress(self, records: int, timeout: float = 60.0) -> None:
        """Wait until so many more were handled."""
        target = len(self.handled()) + records
        await self.cluster.until(lambda: len(self.handled()) >= target, f"{records} more records are handled", timeout)

    async def at_work(self, members: Sequence[MemberProcess] = ()) -> None:
        """Wait until each of these (none = all that run) has handled something more: they have joined, and have their
        share."""
        chosen = [*members] or [member for member in self.members if member.process.returncode is None]
        before = [len(member.handled()) for member in chosen]

        def all_have() -> bool:
            return all(len(member.handled()) > count for member, count in zip(chosen, before, strict=True))

        await self.cluster.until(all_have, "every member handles records")

    async def verify(self, harmed: Sequence[MemberProcess] = (), timeout: float = 90.0) -> dict[str, int]:
        """End the traffic, let the group finish, and judge: nothing is skipped, offsets do not go back, and only what a
        `harmed` member (killed or paused) had handled is handled again. Gives figures."""
        self._stopping = True
        await self._tasks[0]

        async def caught_up() -> bool:
            try:
                lag = await self._client.admin.group_lag("crew")
            except FlyqError:
                return False
            return len(lag) == self.partitions and not any(x.records for x in lag.values())

        await self.cluster.until(caught_up, "the group has committed everything", timeout)
        handled = self.handled()
        skipped = self.acked - handled.keys()
        assert not skipped, f"{len(skipped)} records were skipped: {sorted(skipped)[:20]}"
        assert not self.went_back, self.went_back
        assert self.looks > 5
        by_others = Counter(place for member in self.members if member not in harmed for place in member.handled())
        doubled = [place for place, count in by_others.items() if count > 1]
        assert not doubled, (
            f"{len(doubled)} records were handled twice by members that nothing happened to: {doubled[:20]}"
        )
        twice = sum(count - 1 for count in handled.values())
        return {"acknowledged": len(self.acked), "handled": len(handled), "again": twice, "looks": self.looks}
