"""Generate the soak test's load in a separate process: `python -m bench.soak.load ADDRESS`.

Produce at full speed, print the rate in a `full` line, then continue at half that rate until SIGTERM. A standalone
consumer and a group each read every record. `now` lines report progress, and the `end` line gives the record totals.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import signal
import sys
import time
from collections.abc import Sequence

import msgspec

import flyq
from bench.payload import SHAPES, value_lists
from bench.soak.numbers import Account, numbered
from flyq.cli.common.runtime import run_async
from flyq.client.api import Client
from flyq.client.consumer.consumer import Consumer
from flyq.client.producer.producer import Producer
from flyq.host.process import freed_bytes
from flyq.model.errors import FlyqError
from flyq.model.ids import TopicPartition
from flyq.model.limits import MIB

TOPIC = "soak"
GROUP = "soak-readers"
PARTITIONS = 6
MEMBERS = 3
SHAPE = SHAPES["1KiB"]
AHEAD = 64 * 1024
"""Records of a partition that writing may be ahead of the slowest reader: retention must not overtake who reads."""
_LATE = 1.0
"""Seconds: what could not be written in time for longer is not made up for."""
_DRAIN_SECONDS = 120.0
HARM = ("offset_reset", "corrupt_batch", "possible_duplicate", "producer_epoch_raised", "delivery_failed",
        "partitions_lost", "commit_failed")  # fmt: skip
"""Events of a client after which something may be missing or there twice."""
RETRIES = ("disconnected", "unreachable", "metadata_failed", "fetch_failed", "group_trouble")
"""What a client overcomes by itself, as when another broker leads."""


class Full(msgspec.Struct):
    """At full speed."""

    rate: float
    """Records a second."""
    cpu: float
    """What this process took of a core."""


class Report(msgspec.Struct):
    """How the load does; counts are since its start."""

    at: float
    """Of the monotonic clock that all processes share."""
    acknowledged: int
    errors: int
    """Records that the producer could not deliver, and events of `HARM`."""
    retries: int
    """Events of `RETRIES`."""
    read: dict[str, int]
    """Different records by reader."""
    behind: dict[str, int]
    """Records that a reader still has to read."""
    skipped: dict[str, int]
    again: dict[str, int]
    freed_mib: float
    """Memory of this process that was freed and is kept for later."""
    held_seconds: float
    """For how long tasks that write waited for readers, all partitions together."""
    in_log: int = 0
    """End offsets of all partitions; at the end only."""
    committed: int = 0
    """Offsets that the group has committed; at the end only."""


class Load:
    """A producer with a task for each partition, and the readers."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self.readers = {"plain": Account(PARTITIONS), "group": Account(PARTITIONS)}
        self.acked = [0] * PARTITIONS
        self.errors = 0
        self.held = 0.0
        self.rate = 0.0
        """Records a second; 0 = as many as it can."""
        self._stopping = self._all_done = False
        self._tails = [[value[8:] for value in values] for values in value_lists(SHAPE.value, SHAPE.records)]
        self._tps = [TopicPartition(TOPIC, number) for number in range(PARTITIONS)]

    async def run(self, full_seconds: float, interval: float, stop: asyncio.Event) -> Report:
        """All of it, until `stop`. A reader or writer that fails ends everything."""
        async with self._client.producer(batch_size=SHAPE.batch_size) as producer, asyncio.TaskGroup() as tasks:
            tasks.create_task(self._read(self._client.consumer(TOPIC, auto_offset_reset="earliest"), "plain"))
            for _ in range(MEMBERS):
                member = self._client.consumer(TOPIC, group_id=GROUP, auto_offset_reset="earliest")
                tasks.create_task(self._read(member, "group"))
            writing = [tasks.create_task(self._write(producer, number)) for number in range(PARTITIONS)]
            telling = tasks.create_task(self._tell(full_seconds, interval))
            await stop.wait()
            telling.cancel()
            self._stopping = True
            await asyncio.gather(*writing)
            with contextlib.suppress(TimeoutError):  # what is missing then is told as such
                await asyncio.wait_for(self._all_read(self.acked), _DRAIN_SECONDS)
            self._all_done = True
        return await self._last_report()

    # -- writing --------------------------------------------------------------------------------------------

    async def _write(self, producer: Producer, partition: int) -> None:
        """One list of records after the other, paced once there is a rate."""
        due, turn = 0.0, partition
        while not self._stopping:
            if self.rate:
                each = SHAPE.records * PARTITIONS / self.rate
                due = (
                    max(due + each, time.perf_counter() - _LATE)
                    if due
                    else time.perf_counter() + each * partition / PARTITIONS
                )
                await asyncio.sleep(due - time.perf_counter())
            await self._wait_for_readers(partition)
            first = self.acked[partition]
            values = numbered(first, self._tails[turn % len(self._tails)])
            turn += 1
            results = await producer.send_many(TOPIC, values, partition=partition)
            self.errors += sum(isinstance(result, FlyqError) for result in results)
            self.acked[partition] = first + len(values)

    async def _wait_for_readers(self, partition: int) -> None:
        least = self.acked[partition] - AHEAD
        for account in self.readers.values():
            if account.next[partition] < least:
                began = time.perf_counter()
                await account.reached(partition, least)
                self.held += time.perf_counter() - began

    # -- reading --------------------------------------------------------------------------------------------

    async def _read(self, consumer: Consumer, name: str) -> None:
        """Everything, until the end; the block is left in order, so that a member commits what it has read."""
        account = self.readers[name]
        async with consumer:
            while not self._all_done:
                for tp, records in (await consumer.getmany(timeout_ms=100)).items():
                    account.take(tp.partition, (record.value or b"" for record in records))

    async def _all_read(self, numbers: Sequence[int]) -> None:
        """Until every reader has had of each partition what is below these."""
        for account in self.readers.values():
            for partition, number in enumerate(numbers):
                await account.reached(partition, number)

    # -- telling --------------------------------------------------------------------------------------------

    async def _tell(self, full_seconds: float, interval: float) -> None:
        await self._all_read([1] * PARTITIONS)
        await asyncio.sleep(full_seconds / 5)  # connections and caches get warm
        before, cpu, began = sum(self.acked), time.process_time(), time.perf_counter()
        await asyncio.sleep(full_seconds)
        took = time.perf_counter() - began
        full = Full((sum(self.acked) - before) / took, (time.process_time() - cpu) / took)
        say("full", full)
        self.rate = full.rate / 2
        while True:
            await asyncio.sleep(interval)
            say("now", self.report())

    def report(self) -> Report:
        """As it is now."""
        readers, events = self.readers.items(), self._client.events.counts
        return Report(
            at=time.monotonic(),
            acknowledged=sum(self.acked),
            errors=self.errors + sum(events[kind] for kind in HARM),
            retries=sum(events[kind] for kind in RETRIES),
            read={name: account.count for name, account in readers},
            behind={name: account.behind(self.acked) for name, account in readers},
            skipped={name: account.skipped for name, account in readers},
            again={name: account.again for name, account in readers},
            freed_mib=max(0, freed_bytes()) / MIB,
            held_seconds=self.held,
        )

    async def _last_report(self) -> Report:
        """With what the brokers say of the log and of the group."""
        found = self.report()
        ends = await self._client.admin.list_offsets(dict.fromkeys(self._tps, "log_end"))
        found.in_log = sum(end.offset for end in ends.values())
        async with self._client.consumer(partitions=self._tps, group_id=GROUP) as consumer:
            committed = await consumer.committed(*self._tps)
        found.committed = sum(offset.offset for offset in committed.values() if offset is not None)
        return found


def say(what: str, value: object) -> None:
    """A line for who started this process."""
    print(what, msgspec.json.encode(value).decode(), flush=True)


async def work(address: str, full_seconds: float, interval: float) -> None:
    """Until SIGTERM."""
    stop = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    async with flyq.connect(address, client_id="soak") as client:
        say("end", await Load(client).run(full_seconds, interval, stop))


def main(arguments: Sequence[str] | None = None) -> int:
    """Run; the exit code."""
    parser = argparse.ArgumentParser(prog="python -m bench.soak.load", description=__doc__)
    parser.add_argument("address", help="bootstrap addresses; the topic must exist")
    parser.add_argument("--full-seconds", type=float, default=10.0, help="how long to write at full speed  [10]")
    parser.add_argument("--interval", type=float, default=5.0, help="seconds between two reports  [5]")
    given = parser.parse_args(arguments)
    run_async(work(given.address, given.full_seconds, given.interval))
    return 0


if __name__ == "__main__":
    sys.exit(main())
