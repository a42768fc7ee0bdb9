"""Deferred bookkeeping is exact in the middle of a batch, in iteration and in `run`."""

from __future__ import annotations

import asyncio
import sys
import time
from contextlib import suppress
from contextvars import ContextVar
from random import Random

import pytest

from flyq import Retry, TopicPartition
from flyq.model.errors import HandlerFailed
from tests.support.clients.fake_broker import FakeBroker
from tests.support.groups.fake_groups import FakeGroups
from tests.support.groups.fake_members import connect, fill, member
from tests.support.timeouts import HANG_SECONDS, LONG_MS

TP = TopicPartition("t", 0)
COUNT = 300


@pytest.fixture(params=[1, 100], ids="batches-of-{}".format)
async def client(request):
    async with FakeBroker() as broker:
        broker.add_topic("t", 1)
        fill(broker.topics["t"].logs[0], COUNT, request.param)
        async with FakeGroups(broker), connect(broker) as connected:
            yield connected


async def committed(client):
    async with client.consumer(partitions=[TP], group_id="g", enable_auto_commit=False) as observer:
        return (await observer.committed())[TP].offset


async def test_calls_between_records_see_the_exact_position(client):
    random, expected = Random(1), 0
    async with member(client, auto_commit_interval_ms=LONG_MS) as consumer:
        async for record in consumer:
            assert record.offset == expected
            expected += 1
            if expected > COUNT - 5:
                break
            match random.randrange(30):
                case 0:
                    assert await consumer.position(TP) == expected
                case 1:
                    await consumer._session.commit_processed()
                    assert (await consumer.committed())[TP].offset == record.offset
                case 2:
                    await consumer.commit()
                    assert (await consumer.committed())[TP].offset == expected
                case 3:
                    consumer.seek(TP, expected := max(0, expected - 7))
                case 4:
                    consumer.pause()
                    consumer.resume()
                case 5:
                    assert (await consumer.getone()).offset == expected
                    expected += 1


@pytest.mark.parametrize(("how", "offset"), [("break", 151), ("raise", 150), ("close", 150)])
async def test_leaving_the_loop(client, how, offset):
    with suppress(KeyError):
        async with member(client) as consumer:
            async for record in consumer:
                if record.offset == 150:
                    if how == "break":
                        break
                    if how == "raise":
                        raise KeyError
                    await consumer.aclose()
    assert await committed(client) == offset


@pytest.mark.parametrize("how", ["iterate", "run"])
async def test_no_record_follows_a_loss_that_the_blocked_loop_has_not_seen(client, how):
    seen, redelivered = [], asyncio.Event()

    async def handle(record):
        if 50 in seen:
            redelivered.set()
        elif record.offset == 50:
            deadline = time.monotonic() + HANG_SECONDS
            while consumer._session.membership.view.serials and time.monotonic() < deadline:
                time.sleep(0.01)  # noqa: ASYNC251
        seen.append(record.offset)

    async def iterate():
        async for record in consumer:
            await handle(record)

    async with member(client, max_poll_interval_ms=1000, auto_commit_interval_ms=LONG_MS) as consumer:
        task = asyncio.create_task(iterate() if how == "iterate" else consumer.run(handle, ordering="partition"))
        await redelivered.wait()
    await task
    assert seen[seen.index(50) + 1] == 0


@pytest.mark.parametrize(("limit", "most"), [(10.0, 10), (2.5, 2), (float("inf"), COUNT)])
async def test_a_record_limit_may_be_a_float(client, limit, most):
    offsets = []
    async with client.consumer("t", auto_offset_reset="earliest", max_poll_records=limit) as consumer:
        while len(offsets) < COUNT:
            records = (await consumer.getmany(timeout_ms=LONG_MS))[TP]
            assert len(records) <= most
            offsets += [record.offset for record in records]
    assert offsets == list(range(COUNT))


async def test_run_commits_nothing_past_a_handler_that_fails_without_suspending(client):
    attempts = []

    async def handle(record):
        attempts.append(record.offset)
        if record.offset == 150:
            raise KeyError

    async with member(client) as consumer:
        with pytest.raises(HandlerFailed):
            await consumer.run(handle, ordering="partition", retry=Retry(attempts=2, backoff="1ms..2ms"))
    assert attempts == [*range(151), 150] and await committed(client) == 150


@pytest.mark.slow  # that tier runs on the newest Python
@pytest.mark.skipif(sys.version_info < (3, 12), reason="eager tasks need Python 3.12")
async def test_run_with_eager_tasks(client):
    seen, done = [], asyncio.Event()

    async def handle(record):
        if record.offset == 0:  # the others queue behind it
            await asyncio.sleep(0)
        seen.append(record.offset)
        if len(seen) == COUNT:
            done.set()

    async with member(client) as consumer:
        asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)
        task = asyncio.create_task(consumer.run(handle, ordering="partition"))
        await asyncio.wait_for(done.wait(), HANG_SECONDS)
    await task
    assert seen == list(range(COUNT)) and await committed(client) == COUNT


async def test_handlers_do_not_inherit_context_variables(client):
    variable, seen, done = ContextVar("variable"), [], asyncio.Event()
    variable.set("caller")

    async def handle(record):
        seen.append(variable.get())
        if record.offset % 7 == 6:
            variable.set("handler")
        if len(seen) == COUNT:
            done.set()

    async with member(client) as consumer:
        task = asyncio.create_task(consumer.run(handle))
        await done.wait()
    await task
    assert set(seen) == {"caller"}


@pytest.mark.slow
async def test_run_shares_tasks_again_after_a_handler_has_suspended(monkeypatch):
    monkeypatch.setattr("flyq.client.group.run.passes.PASS_SECONDS", HANG_SECONDS)
    tasks, done = [], asyncio.Event()

    async def handle(record):
        if record.offset == 0:
            await asyncio.sleep(0)
        tasks.append(asyncio.current_task())
        if len(tasks) == 5000:
            done.set()

    async with FakeBroker() as broker:
        broker.add_topic("t", 1)
        fill(broker.topics["t"].logs[0], 5000, 1000)
        async with FakeGroups(broker), connect(broker) as client, member(client) as consumer:
            task = asyncio.create_task(consumer.run(handle, concurrency=2))
            await done.wait()
        await task
    assert len(set(tasks)) < 4000
