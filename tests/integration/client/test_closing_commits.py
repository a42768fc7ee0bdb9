"""Closing a group's consumer commits no record that its reader has not finished, with both clients."""

import asyncio
import threading
from contextlib import suppress
from random import Random

import pytest

import flyq
from flyq.testing import FlyqBroker
from tests.support.timeouts import HANG_SECONDS

pytestmark = pytest.mark.slow

PARTITIONS, COUNT = 2, 40
SINGLE = ("iteration", "getone", "getone with a timeout")
LISTS = ("getmany", "batches")


@pytest.fixture(scope="module")
def client():
    with FlyqBroker() as broker, flyq.sync.connect(broker.bootstrap_servers) as connected:
        connected.admin.create_topics({"t": {"num_partitions": PARTITIONS}})
        with connected.producer() as producer:
            for number in range(COUNT):
                producer.send("t", b"value", partition=number % PARTITIONS)
                if number % 13 == 0:
                    producer.flush()
        connected.address = broker.bootstrap_servers
        yield connected


class Application:
    """Handles some records, and then breaks out of its loops or is stopped while it handles the next one."""

    def __init__(self, seed, group):
        random = Random(seed)
        self.read = random.choice(SINGLE + LISTS)
        self.limit, self.max_records = random.randrange(2, COUNT - 1), random.choice([1, 7, 500])
        self.is_in_background = random.random() < 0.5
        self.is_interrupted = self.is_in_background and random.random() < 0.7
        self.block_reads_first = self.is_in_background and random.random() < 0.5
        self.commits_in_listener = random.random() < 0.3
        self.group, self.handled, self.consumer = group, [], None

    def __repr__(self):
        return repr(vars(self))

    def options(self, commit):
        if not self.commits_in_listener:
            return {"group_id": self.group}
        listener = type("Listener", (), {"on_partitions_revoked": staticmethod(commit)})
        return {"group_id": self.group, "enable_auto_commit": False, "listener": listener()}

    def handle(self, record):
        """Return whether the application stops at this record."""
        is_last = len(self.handled) + 1 == self.limit
        if not (is_last and self.is_interrupted):
            self.handled.append((record.partition, record.offset))
        return is_last

    def check(self, client):
        offsets = client.admin.group_offsets(self.group)
        committed = {(tp.partition, offset) for tp, end in offsets.items() for offset in range(end.offset)}
        assert committed <= set(self.handled), self
        if self.read in LISTS:
            assert len(committed) >= len(self.handled) - self.max_records, self
        else:
            finished = self.handled[:-1] if self.is_in_background and not self.is_interrupted else self.handled
            assert committed == set(finished), self


async def lists(application, consumer):
    if application.read == "batches":
        async for batch in consumer.batches(max_records=application.max_records):
            yield batch.records
    while True:
        if application.read == "getmany":
            found = await consumer.getmany(timeout_ms=100, max_records=application.max_records)
            yield [record for records in found.values() for record in records]
        elif application.read == "getone":
            yield [await consumer.getone()]
        else:
            yield [await asyncio.wait_for(consumer.getone(), HANG_SECONDS)]


async def run_async(application, client):
    is_busy = asyncio.Event()

    async def read():
        if application.read == "iteration":
            async for record in consumer:
                if application.handle(record):
                    break
        else:
            async for records in lists(application, consumer):
                if any(map(application.handle, records)):
                    break
        is_busy.set()
        if application.is_interrupted:
            await asyncio.Event().wait()

    async def commit(partitions):
        await consumer.commit()

    async with client.consumer("t", **application.options(commit)) as consumer:
        if not application.is_in_background:
            await read()
            return
        if application.block_reads_first:
            application.handle(await consumer.getone())
        task = asyncio.create_task(read())
        await is_busy.wait()
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task


def blocking_records(application, consumer):
    if application.read == "iteration":
        yield from consumer
    if application.read == "batches":
        for batch in consumer.batches(max_records=application.max_records):
            yield from batch.records
    while True:
        if application.read == "getmany":
            for records in consumer.getmany(timeout_ms=100, max_records=application.max_records).values():
                yield from records
        else:
            yield consumer.getone()


def run_blocking(application, client):
    def read():
        any(map(application.handle, blocking_records(application, consumer)))

    with client.consumer("t", **application.options(lambda partitions: consumer.commit())) as consumer:
        if not application.is_in_background:
            read()
            return
        if application.block_reads_first:
            application.handle(consumer.getone())
        (thread := threading.Thread(target=read)).start()
        thread.join()


@pytest.mark.parametrize("kind", ["asyncio", "blocking"])
def test_closing_commits_what_the_reader_has_finished(client, kind):
    async def run(application):
        async with flyq.connect(client.address) as connected:
            await run_async(application, connected)

    for seed in range(24):
        application = Application(seed, f"{kind}-{seed}")
        if kind == "asyncio":
            asyncio.run(run(application))
        else:
            run_blocking(application, client)
        application.check(client)


@pytest.mark.parametrize("commits", [True, False])
def test_only_an_uncommitted_batch_causes_a_warning(client, caplog, commits):
    with client.consumer("t", group_id=f"warning-{commits}") as consumer:
        batch = next(consumer.batches())
        if commits:
            batch.commit()
    assert ("call commit()" in caplog.text) != commits
    offsets = client.admin.group_offsets(f"warning-{commits}").values()
    assert sum(each.offset for each in offsets) == len(batch.records) * commits
