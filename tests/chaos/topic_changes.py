"""Change a topic while a default producer writes keyed records and a default consumer group handles them.

Each cycle changes the size limit, adds partitions, then deletes and recreates the topic. In every other cycle the
group's members are stopped while partitions are added and while the topic is recreated.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import random
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from typing import NamedTuple

import flyq
from flyq.model.errors import FlyqError, InvalidPartitions, TopicExists, UnknownTopic

KEYS = 16
MEMBERS = 2
SMALL_LIMIT, LARGE_RECORD, LARGE_LIMIT = 16 * 1024, 32 * 1024, 64 * 1024
_PAUSE = 0.2


class Entry(NamedTuple):
    """A record and its location. `generation` counts recreations of the topic; `number` is the send order."""

    number: int
    generation: int
    key: bytes
    partition: int
    offset: int


def violations(acknowledged: Mapping[int, Entry], handled: Iterable[Entry]) -> list[str]:
    """Find skipped, duplicated and reordered records. `handled` is in the order in which handlers finished.

    Redelivery is allowed. Adding partitions moves keys, so a key's order is checked within each partition.
    """
    found = []
    first: dict[int, Entry] = {}
    latest: dict[tuple[int, int, bytes], int] = {}
    for entry in handled:
        expected = acknowledged.get(entry.number) or first.get(entry.number, entry)
        if entry != expected:
            found.append(f"duplicated or moved: {entry}, expected {expected}")
        if entry.number not in first and entry.number in acknowledged:
            stream = entry.generation, entry.partition, entry.key
            if entry.number < latest.get(stream, -1):
                found.append(f"out of key order: {entry} after number {latest[stream]}")
            latest[stream] = max(entry.number, latest.get(stream, -1))
        first.setdefault(entry.number, entry)
    return found + [f"never handled: {entry}" for number, entry in acknowledged.items() if number not in first]


class TopicChanges:
    """Runs cycles from entering until `finish`. `failed` counts failed sends by error class."""

    def __init__(self, bootstrap: str) -> None:
        self.acknowledged: dict[int, Entry] = {}
        self.failed: Counter[str] = Counter()
        self.cycles = 0
        self._bootstrap = bootstrap
        self._topic = "changing"
        self._handled: list[Entry] = []
        self._numbers = itertools.count()
        self._members: list[asyncio.Task[None]] = []
        self._step = "starting"
        self._last_cycle: int | None = None
        self._stack = contextlib.AsyncExitStack()

    async def __aenter__(self) -> TopicChanges:
        # Separate clients, so that the producer does not learn of changes through a shared metadata cache.
        self._admin = (await self._stack.enter_async_context(flyq.connect(self._bootstrap))).admin
        client = await self._stack.enter_async_context(flyq.connect(self._bootstrap))
        self._producer = await self._stack.enter_async_context(client.producer())
        self._task = asyncio.create_task(self._run())
        return self

    async def __aexit__(self, *_: object) -> None:
        for task in (self._task, *self._members):
            task.cancel()
        await asyncio.gather(self._task, *self._members, return_exceptions=True)
        await self._stack.aclose()

    async def finish(self, timeout: float) -> list[str]:
        """Complete the current cycle, and at least one of each kind. Returns the violations."""
        self._last_cycle = max(2, self.cycles + 1)
        await asyncio.wait([self._task], timeout=timeout)
        found = violations(self.acknowledged, self._handled)
        if len(found) > 5:
            found[5:] = [f"and {len(found) - 5} more"]
        if not self._task.done():
            found.append(f"cycle {self.cycles} is stuck while {self._step}; failed sends: {dict(self.failed)}")
        elif self._task.exception() is not None:
            found.append(f"cycle {self.cycles} failed while {self._step}: {self._task.exception()!r}")
        return [f"{self._topic}: {text}" for text in found]

    async def _run(self) -> None:
        await self._create()
        await self._start_members()
        while self._last_cycle is None or self.cycles < self._last_cycle:
            await self._change_limit()
            async with self._members_stopped_in_odd_cycles():
                await self._add_partitions()
            await self._drain()
            async with self._members_stopped_in_odd_cycles():
                await self._recreate()
        await self._drain()

    async def _change_limit(self) -> None:
        self._step = "changing the size limit"
        while True:
            await _retry(lambda: self._admin.alter_configs(self._topic, {"max.message.bytes": LARGE_LIMIT}))
            if await self._send(1, LARGE_RECORD):
                break
        await _retry(lambda: self._admin.alter_configs(self._topic, {"max.message.bytes": SMALL_LIMIT}))
        await self._send(4 * KEYS, 1024)  # Each record fits the limit, but a partition's whole batch does not.

    async def _add_partitions(self) -> None:
        self._step = "adding partitions"
        # Do not check the count first: an isolated broker may still describe the deleted topic of the same name.
        adding = _retry(lambda: self._admin.create_partitions(self._topic, 4), done=(InvalidPartitions,))
        await asyncio.gather(adding, self._send())
        self._step = "waiting for the producer to use the new partitions"
        while not any(entry.partition >= 2 for entry in await self._send()):
            pass

    async def _recreate(self) -> None:
        self._step = "deleting the topic"
        self.cycles += 1
        try:
            await self._admin.delete_topics([self._topic])
        except FlyqError:
            # That request may still be executed, and would then delete a new topic of the same name.
            await self._stop_members()
            await _retry(lambda: self._admin.delete_topics([self._topic]), done=(UnknownTopic,))
            self._topic = f"changing-{self.cycles}"
            await self._create()
            await self._start_members()
        else:
            await self._create()
        self._step = "writing to the recreated topic"
        while not await self._send():
            pass

    async def _create(self) -> None:
        self._step = "creating the topic"
        spec = {"num_partitions": 2, "configs": {"max.message.bytes": SMALL_LIMIT}}
        await _retry(lambda: self._admin.create_topics({self._topic: spec}), done=(TopicExists,))

    async def _send(self, count: int = 3 * KEYS, size: int = 100) -> list[Entry]:
        """Returns the records that were acknowledged."""
        keys = {number: b"key-%d" % (number % KEYS) for number in itertools.islice(self._numbers, count)}
        records = [(key, bytes(size), [("id", b"%d %d" % (number, self.cycles))]) for number, key in keys.items()]
        try:
            results = list(await self._producer.send_many(self._topic, records))
        except FlyqError as error:
            results = [error] * count
        for (number, key), result in zip(keys.items(), results, strict=True):
            if isinstance(result, FlyqError):
                self.failed[type(result).__name__] += 1
            else:
                self.acknowledged[number] = Entry(number, self.cycles, key, result.partition, result.offset)
        await asyncio.sleep(_PAUSE)  # Limits the rate.
        return [self.acknowledged[number] for number in keys if number in self.acknowledged]

    async def _drain(self) -> None:
        self._step = "waiting for the group to handle every record"
        while self.acknowledged.keys() - {entry.number for entry in self._handled}:
            ended, _ = await asyncio.wait(self._members, timeout=_PAUSE)
            for member in ended:
                raise AssertionError(f"a member stopped unexpectedly: {member.exception()!r}")

    @contextlib.asynccontextmanager
    async def _members_stopped_in_odd_cycles(self) -> AsyncIterator[None]:
        if self.cycles % 2:
            await self._stop_members()
        yield
        await self._start_members()

    async def _start_members(self) -> None:
        self._step = "starting the members"
        while len(self._members) < MEMBERS:
            entered = asyncio.Event()
            self._members.append(asyncio.create_task(self._member(entered)))
            await entered.wait()

    async def _stop_members(self) -> None:
        self._step = "stopping the members"
        while self._members:
            member = self._members[-1]
            assert member.cancel(), f"a member stopped unexpectedly: {member.exception()!r}"
            await asyncio.gather(member, return_exceptions=True)
            self._members.pop()

    async def _member(self, entered: asyncio.Event) -> None:
        while not entered.is_set():
            try:
                async with (
                    flyq.connect(self._bootstrap) as client,
                    client.consumer(self._topic, group_id=self._topic, auto_offset_reset="latest") as consumer,
                ):
                    entered.set()
                    await consumer.run(self._handle, handle_sigterm=False)
            except FlyqError:
                if entered.is_set():  # A fault may prevent a start, but must not end a running member.
                    raise
                await asyncio.sleep(_PAUSE)

    async def _handle(self, record: flyq.ConsumerRecord) -> None:
        await asyncio.sleep(random.uniform(0, 0.2))  # Uneven durations expose handlers that overtake each other.
        number, generation = map(int, dict(record.headers)["id"].split())
        self._handled.append(Entry(number, generation, record.key, record.partition, record.offset))


async def _retry(call: Callable[[], Awaitable[object]], done: tuple[type[FlyqError], ...] = ()) -> None:
    """Repeat an admin call until it succeeds or raises one of `done`."""
    while True:
        try:
            await call()
        except done:
            return
        except FlyqError:
            await asyncio.sleep(_PAUSE)
        else:
            return
