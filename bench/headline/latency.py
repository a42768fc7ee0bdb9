"""Latency at a fixed rate of 1,000 records of 100 B per second, over one connection.

- paced-produce: from each send call to its acknowledgement.
- paced-end-to-end: from each send call until a consumer in the same process has the record.

A send does not wait for the previous record. The event loop's timer has a resolution of 1 ms, so latency is normally
measured from the call. If the call is more than 2 ms late, latency is measured from the scheduled time, so that a
client or broker pause counts against every record that was due during the pause.
"""

from __future__ import annotations

import asyncio
import functools
import time
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext
from typing import Any

from bench.headline.meter import Sample
from bench.payload import value_lists
from bench.stats import latency_ms
from bench.systems.system import DeliveryCallback, Send, report_delivery
from flyq.client.api import connect

RATE = 1000
_MAX_TIMER_DELAY_SECONDS = 0.002
_WARM_UP_RECORDS = 100
_TIMEOUT_SECONDS = 60.0

Receiver = Callable[[Callable[[bytes], None]], AbstractAsyncContextManager[None]]


class LatencyRecorder:
    """Records each record's latency. The callbacks may run in any one thread."""

    def __init__(self, count: int, end_to_end: bool) -> None:
        pool = value_lists(100, 1000)[0]
        self.values = [number.to_bytes(8, "big") + pool[number % len(pool)][8:] for number in range(count)]
        self.send_times: list[float] = []
        self._latencies: list[float] = []
        self._end_to_end = end_to_end
        self._loop = asyncio.get_running_loop()
        self._first_completed = asyncio.Event()
        self._finished: asyncio.Future[None] = self._loop.create_future()

    def on_delivery(self, number: int, error: BaseException | None) -> None:
        if error:
            self._finish(error)
        elif not self._end_to_end:
            self._complete(number)

    def on_record(self, value: bytes) -> None:
        """Records may arrive in any order, because each value starts with its number."""
        number = int.from_bytes(value[:8], "big")
        if number >= len(self.send_times) or value != self.values[number]:
            self._finish(RuntimeError("received a record that was not sent"))
        else:
            self._complete(number)

    def _complete(self, number: int) -> None:
        self._latencies.append(time.perf_counter() - self.send_times[number])
        if len(self._latencies) == 1:
            self._loop.call_soon_threadsafe(self._first_completed.set)
        if len(self._latencies) == len(self.values):
            self._finish(None)

    def _finish(self, error: BaseException | None) -> None:
        def resolve() -> None:
            if not self._finished.done():
                self._finished.set_exception(error) if error else self._finished.set_result(None)

        self._loop.call_soon_threadsafe(resolve)

    async def wait_for_first(self) -> None:
        """Wait until one record has completed, or raise the first error."""
        waiter = asyncio.create_task(self._first_completed.wait())
        await asyncio.wait((waiter, self._finished), timeout=_TIMEOUT_SECONDS, return_when=asyncio.FIRST_COMPLETED)
        if not self._first_completed.is_set():
            waiter.cancel()
            await asyncio.wait_for(self._finished, 0)

    async def wait_for_all(self) -> list[float]:
        """Return all latencies in seconds, or raise the first error."""
        await asyncio.wait_for(self._finished, _TIMEOUT_SECONDS)
        return self._latencies


async def _send_at_rate(send: Send, recorder: LatencyRecorder) -> None:
    """Send one record to establish the connections, and then the others on schedule."""
    recorder.send_times.append(time.perf_counter())
    send(recorder.values[0], functools.partial(recorder.on_delivery, 0))
    await recorder.wait_for_first()
    start = time.perf_counter()
    for number in range(1, len(recorder.values)):
        scheduled = start + number / RATE
        while (now := time.perf_counter()) < scheduled:  # noqa: ASYNC110 - waits for a time, not for an event
            await asyncio.sleep(0.001)
        recorder.send_times.append(now if now < scheduled + _MAX_TIMER_DELAY_SECONDS else scheduled)
        send(recorder.values[number], functools.partial(recorder.on_delivery, number))


async def measure_latency(sender: AbstractAsyncContextManager[Send], receiver: Receiver | None, records: int) -> Sample:
    """Measure acknowledgement latency or, with a `receiver`, end-to-end latency."""
    recorder = LatencyRecorder(_WARM_UP_RECORDS + records, end_to_end=receiver is not None)
    async with sender as send, receiver(recorder.on_record) if receiver else nullcontext():
        await _send_at_rate(send, recorder)
        return latency_ms((await recorder.wait_for_all())[_WARM_UP_RECORDS:])


@asynccontextmanager
async def background(coroutine: Coroutine[Any, Any, None]) -> AsyncIterator[None]:
    """Run a task for the duration of the block. If the task has failed, its error is raised on exit."""
    task = asyncio.create_task(coroutine)
    try:
        yield
        if task.done():
            task.result()
    finally:
        task.cancel()
        await asyncio.wait((task,))


@asynccontextmanager
async def flyq_sender(address: str, topic: str) -> AsyncIterator[Send]:
    async with connect(address, client_id="bench") as client, client.producer(acks="all") as producer:

        def send(value: bytes, on_delivery: DeliveryCallback) -> None:
            report_delivery(producer.send_nowait(topic, value), on_delivery)

        yield send


@asynccontextmanager
async def flyq_receiver(address: str, topic: str, on_record: Callable[[bytes], None]) -> AsyncIterator[None]:
    async def consume() -> None:
        async for record in consumer:
            on_record(record.value or b"")

    async with (
        connect(address, client_id="bench") as client,
        client.consumer(topic, auto_offset_reset="earliest") as consumer,
        background(consume()),
    ):
        yield
