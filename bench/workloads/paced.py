"""Latency at a fixed rate of 1,000 records of 100 B per second, over one connection.

- paced-produce: from each send call to its acknowledgement.
- paced-end-to-end: from each send call until a consumer in the same process has the record.

Unlike in `latency-produce`, a send does not wait for the previous record. The event loop's timer has a resolution of
1 ms, so latency is normally measured from the call. If the call is later than that, latency is measured from the
scheduled time, so that a client or broker pause counts against every record that was due during the pause.
"""

from __future__ import annotations

import asyncio
import functools
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager

from bench.flyq_cluster import running_system
from bench.options import Options
from bench.payload import value_lists
from bench.rows import Figure, Key
from bench.runner import Case, Provider
from bench.stats import latency
from bench.systems.system import Done, Send, acknowledge, background
from bench.workloads.topics import DURABILITY_POLICIES, new_topic
from flyq.client.api import connect

RATE = 1000
SAMPLES = 3000
LATE = 0.002
_BEFORE = 100
"""Records whose times do not count: connections get warm."""
_PATIENCE = 60.0

Receive = Callable[[Callable[[bytes], None]], AbstractAsyncContextManager[None]]


class Times:
    """When records were sent and how long each took. One thread, whichever, tells how they end."""

    def __init__(self, count: int) -> None:
        noise = value_lists(100, 1000)[0]
        self.values = [at.to_bytes(8, "big") + noise[at % len(noise)][8:] for at in range(count)]
        self.begun: list[float] = []
        self.took: list[float] = []
        self._count = count
        self._first = asyncio.Event()
        self._ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def acknowledged(self, number: int, error: BaseException | None) -> None:
        """How a record that was sent has ended."""
        if error:
            self._end(error)
        else:
            self._take(number)

    def received(self, value: bytes) -> None:
        """A record came, in any order: a value begins with its number."""
        number = int.from_bytes(value[:8], "big")
        if number >= len(self.begun) or value != self.values[number]:
            self._end(RuntimeError("a record came that was not sent"))
        else:
            self._take(number)

    def failed(self, number: int, error: BaseException | None) -> None:
        """Only errors matter: who receives has the times."""
        if error:
            self._end(error)

    def _take(self, number: int) -> None:
        self.took.append(time.perf_counter() - self.begun[number])
        if len(self.took) == 1:
            self._ended.get_loop().call_soon_threadsafe(self._first.set)
        if len(self.took) == self._count:
            self._end(None)

    def _end(self, error: BaseException | None) -> None:
        def end() -> None:
            if not self._ended.done():
                self._ended.set_exception(error) if error else self._ended.set_result(None)

        self._ended.get_loop().call_soon_threadsafe(end)

    async def first(self) -> None:
        """When one record has gone the whole way. Raises what went wrong."""
        waiting = asyncio.create_task(self._first.wait())
        await asyncio.wait((waiting, self._ended), timeout=_PATIENCE, return_when=asyncio.FIRST_COMPLETED)
        if not self._first.is_set():
            waiting.cancel()
            await asyncio.wait_for(self._ended, 0)

    async def all(self) -> list[float]:
        """When everything has ended. Raises what went wrong."""
        await asyncio.wait_for(self._ended, _PATIENCE)
        return self.took


async def send_paced(send: Send, times: Times, count: int, done: Callable[[int, BaseException | None], None]) -> None:
    """All that is due, every millisecond, once a first record has gone the whole way."""
    times.begun.append(time.perf_counter())
    send(times.values[0], functools.partial(done, 0))
    await times.first()
    start = time.perf_counter()
    for number in range(1, count):
        due = start + number / RATE
        while (now := time.perf_counter()) < due:  # noqa: ASYNC110 - it is the time that is awaited
            await asyncio.sleep(0.001)
        times.begun.append(now if now < due + LATE else due)
        send(times.values[number], functools.partial(done, number))


async def paced(
    sender: AbstractAsyncContextManager[Send], receive: Receive | None, options: Options
) -> Sequence[Figure]:
    """One run: the times of acknowledgements, or with `receive` until records are received."""
    count = _BEFORE + options.samples(SAMPLES)
    times = Times(count)
    async with sender as send:
        if receive is None:
            await send_paced(send, times, count, times.acknowledged)
            return latency((await times.all())[_BEFORE:])
        async with receive(times.received):
            await send_paced(send, times, count, times.failed)
            return latency((await times.all())[_BEFORE:])


@asynccontextmanager
async def flyq_sender(address: str, topic: str) -> AsyncIterator[Send]:
    """The producer with its defaults."""
    async with connect(address, client_id="bench") as client, client.producer(acks="all") as producer:

        def send(value: bytes, done: Done) -> None:
            acknowledge(producer.send_nowait(topic, value), done)

        yield send


@asynccontextmanager
async def flyq_receiver(address: str, topic: str, got: Callable[[bytes], None]) -> AsyncIterator[None]:
    """Record by record."""

    async def read() -> None:
        async for record in consumer:
            got(record.value or b"")

    async with (
        connect(address, client_id="bench") as client,
        client.consumer(topic, auto_offset_reset="earliest") as consumer,
        background(read()),
    ):
        yield


@asynccontextmanager
async def flyq_cases(workload: str, options: Options) -> AsyncIterator[list[Case]]:
    """Both durabilities."""
    reads = workload == "paced-end-to-end"
    async with running_system(options) as server:

        async def once(durability: str) -> Sequence[Figure]:
            async with connect(server.address, client_id="bench") as client, new_topic(client, 1, durability) as topic:
                receive = functools.partial(flyq_receiver, server.address, topic.name) if reads else None
                return await paced(flyq_sender(server.address, topic.name), receive, options)

        client = options.client("send_nowait+async-for" if reads else "send_nowait")
        yield [
            Case(Key(workload, "flyq", client, options.nodes, "all", durability), functools.partial(once, durability))
            for durability in DURABILITY_POLICIES
        ]


PROVIDERS = [
    Provider(workload, "flyq", functools.partial(flyq_cases, workload))
    for workload in ("paced-produce", "paced-end-to-end")
]
