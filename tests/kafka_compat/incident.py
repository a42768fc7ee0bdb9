"""Running groups of unchanged clients are paused, resumed and rewound (O12, O13). Kafka has no such operations.

The clients run at once, in separate groups with one coordinator, while records keep arriving. A client takes an
address, a group and a topic, and prints the partition and offset of every record.
"""

from __future__ import annotations

import asyncio
import itertools
import subprocess
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import ExitStack, asynccontextmanager, suppress
from pathlib import Path
from zlib import crc32

import flyq
from flyq.metadata.commands.group_commands import CreateOffsetsTopic
from flyq.model.errors import FlyqError
from tests.kafka_compat.results import HERE
from tests.kafka_compat.scenarios import TIMEOUT, ScenarioFailed, java, python
from tests.support.clusters.cluster import NodeExited, ProcessCluster

INCIDENT = "incident"
TOPIC = "orders"
PARTITIONS = (0, 1)
FIRST_RECORDS = 50
PYTHON_CLIENTS = {
    name: [*python("python.follower"), name]
    for name in (
        "librdkafka-eager",
        "librdkafka-cooperative",
        "librdkafka-848",
        "kafka-python",
        "aiokafka",
        "flyq",
        "flyq-handler",
    )
}


def colocated_group(name: str) -> str:
    """Return a group id in the first partition of `__consumer_offsets`, so that one fault hits all groups."""
    ids = (f"{name}-{number}" for number in itertools.count())
    return next(group for group in ids if crc32(group.encode()) % CreateOffsetsTopic().partitions == 0)


class Incident:
    """`seconds` has the time that each client needed for each step."""

    def __init__(self, cluster: ProcessCluster, client: flyq.Client, commands: Mapping[str, list[str]]) -> None:
        self.cluster, self.client, self.admin, self.commands = cluster, client, client.admin, commands
        self.groups = {name: colocated_group(name) for name in commands}
        self.written = 0
        self.targets = itertools.count(3)
        self.seconds: dict[str, dict[str, float]] = {}

    def start_members(self, stack: ExitStack, count: int) -> None:
        for name, command in self.commands.items():
            address = self.cluster.bootstrap if name.startswith("flyq") else self.cluster.kafka_bootstrap
            with self.path(name, "out").open("ab") as output, self.path(name, "log").open("ab") as log:
                for _ in range(count):
                    arguments = [*command, address, self.groups[name], TOPIC]
                    process = subprocess.Popen(arguments, cwd=HERE.parents[1], stdout=output, stderr=log)
                    stack.enter_context(process)
                    stack.callback(process.kill)

    def path(self, name: str, suffix: str) -> Path:
        return self.cluster.directory / f"{name}.{suffix}"

    def offsets(self, name: str, partition: int) -> list[int]:
        lines = self.path(name, "out").read_text().split("\n")[:-1]
        return [int(offset) for number, offset in map(str.split, lines) if int(number) == partition]

    async def write(self) -> None:
        async with self.client.producer() as producer:
            while True:
                for partition in PARTITIONS:
                    await producer.send(TOPIC, b"order", partition=partition)
                await producer.flush()
                self.written += 1
                await asyncio.sleep(0.1 if self.written >= FIRST_RECORDS else 0)

    async def until(self, done: Callable[[], object], name: str, what: str) -> None:
        try:
            await self.cluster.until(done, f"{name} {what}", TIMEOUT)
        except TimeoutError as error:
            raise ScenarioFailed(f"{error}\n{self.path(name, 'log').read_text(errors='replace')[-3000:]}") from None

    async def for_each(self, step: Callable[[str], Awaitable[None]]) -> None:
        async with asyncio.TaskGroup() as tasks:
            for name in self.commands:
                tasks.create_task(step(name))

    async def catches_up(self, name: str, partitions: tuple[int, ...] = PARTITIONS) -> None:
        end = max(self.written, FIRST_RECORDS)
        await self.until(lambda: all(self.offsets(name, p)[-1:] >= [end] for p in partitions), name, "catches up")

    async def is_stable(self, name: str, members: int) -> bool:
        described = await self.admin.describe_groups([self.groups[name]], raise_errors=False)
        [group] = described.values()
        return group.state == "stable" and sum(bool(member.assigned) for member in group.members) == members

    async def retrying(self, change: Callable[[], Awaitable[object]]) -> None:
        """Repeat a change until it succeeds, as an operator does after a broker has failed during the command."""
        async with asyncio.timeout(TIMEOUT):
            while True:
                with suppress(FlyqError):
                    await change()
                    return
                await asyncio.sleep(0.2)

    async def pause(self, name: str, topics: list[flyq.TopicPartition] | None = None) -> None:
        async def pause_and_wait() -> None:
            pause = await self.admin.pause_group(self.groups[name], topics, reason="a test", wait_ms=TIMEOUT * 1000)
            if pause.state != "paused":
                raise ScenarioFailed(f"{name} did not release its partitions: {pause}")

        began = time.time()
        await self.retrying(pause_and_wait)
        if topics is None:
            self.seconds.setdefault("pause", {}).setdefault(name, self.path(name, "out").stat().st_mtime - began)

    async def stays_paused(self, name: str, partitions: tuple[int, ...], meanwhile: Awaitable[object]) -> None:
        before = [self.offsets(name, partition) for partition in partitions]
        await meanwhile
        if [self.offsets(name, partition) for partition in partitions] != before:
            raise ScenarioFailed(f"{name} has handled records of a paused partition")

    async def records_arrive(self, name: str) -> None:
        end = self.written + 15
        await self.until(lambda: self.written >= end, name, "is offered more records")

    async def resume(self, name: str) -> None:
        began, size = time.time(), self.path(name, "out").stat().st_size
        await self.retrying(lambda: self.admin.resume_group(self.groups[name]))
        await self.until(lambda: self.path(name, "out").stat().st_size > size, name, "resumes")
        self.seconds.setdefault("resume", {}).setdefault(name, time.time() - began)
        await self.catches_up(name)

    async def rewind(self, name: str) -> None:
        """After a reset that succeeded, the next record is exactly the one at the new offset."""
        offsets = {}

        async def reset() -> None:
            offsets[flyq.TopicPartition(TOPIC, 0)] = next(self.targets) % (FIRST_RECORDS // 2) + 1
            await self.admin.reset_group_offsets(self.groups[name], offsets, timeout_ms=TIMEOUT * 1000)

        seen = len(self.offsets(name, 0))
        await self.retrying(reset)
        [target] = offsets.values()

        def has_jumped() -> bool:
            pairs = itertools.pairwise(self.offsets(name, 0)[seen - 1 :])
            return any(offset == target != previous + 1 for previous, offset in pairs)

        await self.until(has_jumped, name, f"continues at offset {target}")
        await self.catches_up(name)

    def check_no_gap(self, name: str) -> None:
        for partition in PARTITIONS:
            offsets = self.offsets(name, partition)
            if set(offsets) != set(range(max(offsets) + 1)):
                raise ScenarioFailed(f"{name} has skipped records of partition {partition}")

    async def without_faults(self, name: str) -> None:
        await self.pause(name)
        await self.stays_paused(name, PARTITIONS, self.records_arrive(name))
        await self.resume(name)
        await self.pause(name, [flyq.TopicPartition(TOPIC, 0)])
        await self.stays_paused(name, (0,), self.records_arrive(name))
        await self.stays_paused(name, (0,), self.catches_up(name, (1,)))
        await self.resume(name)
        await self.rewind(name)
        self.check_no_gap(name)

    async def kill_coordinator(self, delay: float) -> None:
        [group] = (await self.admin.describe_groups([next(iter(self.groups.values()))])).values()
        await asyncio.sleep(delay)
        node = self.cluster.nodes[group.coordinator]
        await node.kill()
        await asyncio.sleep(2)
        await node.start()
        await self.cluster.in_sync()

    async def kill_command(self, name: str) -> None:
        """A reset whose client dies leaves nothing paused, whether or not it took effect."""
        group = self.groups[name]
        async with flyq.connect(self.cluster.bootstrap) as doomed:
            reset = asyncio.ensure_future(doomed.admin.reset_group_offsets(group, {flyq.TopicPartition(TOPIC, 0): 0}))

            async def has_begun() -> bool:
                return reset.done() or bool(await self.pauses(name))

            await self.until(has_begun, name, "is being reset")
            reset.cancel()

        async def has_no_pause() -> bool:
            return not await self.pauses(name)

        await self.until(has_no_pause, name, "is no longer paused")
        await self.catches_up(name)

    async def pauses(self, name: str) -> list[object]:
        [group] = (await self.admin.describe_groups([self.groups[name]])).values()
        return list(group.pauses)

    async def with_faults(self) -> None:
        await asyncio.gather(self.for_each(self.pause), self.kill_coordinator(0.5))
        failover = asyncio.ensure_future(self.kill_coordinator(0))
        await self.for_each(lambda name: self.stays_paused(name, PARTITIONS, asyncio.shield(failover)))
        await asyncio.gather(self.for_each(self.resume), self.kill_coordinator(0.1))
        for delay in (0.1, 2.0, 3.5):  # before the release, around the reset, and before the partition returns
            await asyncio.gather(self.for_each(self.rewind), self.kill_coordinator(delay))
        await self.for_each(self.kill_command)
        for name in self.commands:
            self.check_no_gap(name)


@asynccontextmanager
async def running_groups(
    directory: Path, commands: Mapping[str, list[str]], *, brokers: int, members: int
) -> AsyncIterator[Incident]:
    async with (
        ProcessCluster(directory, brokers, shim=False, kafka=True) as cluster,
        flyq.connect(cluster.bootstrap) as client,
    ):
        await client.admin.create_topics({TOPIC: {"num_partitions": len(PARTITIONS)}})
        incident = Incident(cluster, client, commands)
        writer = asyncio.ensure_future(incident.write())
        with ExitStack() as stack:
            stack.callback(writer.cancel)
            incident.start_members(stack, members)
            await incident.for_each(lambda n: incident.until(lambda: incident.is_stable(n, members), n, "is stable"))
            await incident.for_each(incident.catches_up)
            yield incident


async def check_incident(directory: Path) -> str:
    """Return a summary, or raise `ScenarioFailed` or `Unavailable`."""
    commands = PYTHON_CLIENTS | {f"java-{kind}": [*java("Follower"), kind] for kind in ("eager", "cooperative", "848")}
    try:
        async with running_groups(directory, commands, brokers=3, members=2) as incident:
            await incident.for_each(incident.without_faults)
            await incident.with_faults()
    except* (ScenarioFailed, TimeoutError, NodeExited) as errors:
        raise ScenarioFailed("\n".join(map(str, errors.exceptions))) from None
    times = [
        f"{name} {incident.seconds['pause'][name]:.1f} s, {incident.seconds['resume'][name]:.1f} s" for name in commands
    ]
    return f"all continued at their offsets; until the last and the first handler call: {'; '.join(times)}"
