"""Handlers that return without suspending run as one series, in which each attempt keeps its own sends and outcome."""

import asyncio
from contextvars import ContextVar

import pytest

import flyq
from flyq.model.dead_letters import replay_headers
from tests.conformance.handlers.application import TOO_LARGE
from tests.support.client_transactions import values, wait_for_slow_responses
from tests.support.timeouts import HANG_SECONDS

pytestmark = pytest.mark.slow

COUNT, FOR_OTHER_GROUP = 60, 7
variable = ContextVar("variable", default=None)


@pytest.fixture
async def run(flyq_broker, monkeypatch):
    async def run(handler, exactly_once):
        """Run until everything is committed, and return the output."""
        async with (
            client.producer(transactional_id="p" if exactly_once else None) as producer,
            client.consumer("in", group_id="g", auto_offset_reset="earliest", auto_commit_interval_ms=100) as consumer,
            asyncio.timeout(HANG_SECONDS),
        ):
            options = {"exactly_once": producer if exactly_once else None, "retry": flyq.Retry(2, "1ms")}
            task = asyncio.create_task(consumer.run(handler, producer=producer, **options))
            while not task.done() and await committed() < COUNT:
                await asyncio.wait([task], timeout=0.02)
        await task
        return sorted(map(int, await values(flyq_broker, "out", COUNT - 1)))

    async def committed():
        try:
            return sum(each.offset for each in (await client.admin.group_offsets("g")).values())
        except flyq.errors.UnknownGroup:
            return 0

    wait_for_slow_responses(monkeypatch)
    monkeypatch.setattr("flyq.client.group.runner.PASS_SECONDS", HANG_SECONDS)
    async with flyq.connect(flyq_broker.bootstrap_servers) as client:
        topic = {"num_partitions": 1, "configs": {"max.message.bytes": 10_000}}
        await client.admin.create_topics({"in": topic, "out": topic})
        await client._cluster.topic("out")  # a lookup would suspend the first handler
        headers = replay_headers([b"other"], "in", None, None, b"%d" % FOR_OTHER_GROUP)
        records = [(None, b"%d" % n, headers) for n in range(COUNT)]
        await client.producer().send_many("in", records)
        yield run


@pytest.mark.parametrize("exactly_once", [False, True])
async def test_an_unusual_attempt_does_not_affect_its_neighbors(run, exactly_once):
    calls = []

    async def copy(record, producer):
        attempt = record.offset, flyq.current_attempt().number
        calls.append((*attempt, variable.get()))
        producer.send_nowait("out", TOO_LARGE if attempt == (10, 1) else record.value)
        if attempt == (20, 1):
            raise KeyError
        if record.offset == 30:
            await asyncio.sleep(0)
        if record.offset == 50:
            variable.set("leaked")

    output, handled = await run(copy, exactly_once), [n for n in range(COUNT) if n != FOR_OTHER_GROUP]
    assert output == sorted(handled if exactly_once else [*handled, 20])
    assert sorted(calls) == sorted([(n, 1, None) for n in handled] + [(10, 2, None), (20, 2, None)])


async def test_a_late_send_does_not_join_the_output_of_the_next_record(run):
    late = []

    async def send_late(producer):
        producer.send_nowait("out", b"-1")

    async def copy(record, producer):
        await producer.send("out", record.value)
        if record.offset == 2:
            late.append(asyncio.create_task(send_late(producer)))
        if record.offset == 3:
            await asyncio.gather(*late, return_exceptions=True)

    with pytest.raises(flyq.errors.UsageError, match="the handler that started this task has returned"):
        await run(copy, exactly_once=True)
