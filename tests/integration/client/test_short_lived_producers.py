"""Short-lived producers neither block others nor cause duplicates."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections.abc import AsyncIterator

import pytest

import flyq
from flyq.client.producer.sequences import Identity, Sequencer
from flyq.storage.producers.state import ProducerTable
from flyq.testing import FlyqBroker

pytestmark = pytest.mark.interpreted

LIMIT = 4


@pytest.fixture
async def broker(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[FlyqBroker]:
    monkeypatch.setattr(ProducerTable.__init__, "__defaults__", (LIMIT,))
    async with FlyqBroker() as running:
        await running.aio.create_topic("t")
        yield running


async def send_once(client: flyq.Client) -> int:
    async with client.producer(delivery_timeout_ms=20_000) as producer:
        return (await producer.send_and_wait("t", b"v")).offset


async def test_closed_producers_of_one_client_take_no_room(broker: FlyqBroker) -> None:
    async with flyq.connect(broker.bootstrap_servers) as client:
        offsets: list[int] = []
        for _ in range(10):
            offsets += await asyncio.gather(*(send_once(client) for _ in range(LIMIT - 1)))
        assert sorted(offsets) == list(range(10 * (LIMIT - 1)))
        assert await client.admin.describe_health() == {1: []}


async def test_new_and_evicted_producers_can_write(broker: FlyqBroker) -> None:
    async with flyq.connect(broker.bootstrap_servers) as client, client.producer() as idle:
        await idle.send_and_wait("t", b"v")
        await send_once(client)
        for offset in range(2, 10):
            async with flyq.connect(broker.bootstrap_servers) as other:
                assert await send_once(other) == offset
        assert (await idle.send_and_wait("t", b"v")).offset == 10
        assert await send_once(client) == 11, "the spare id was evicted too"
        assert f"t-0: {LIMIT} producers were seen" in str(await client.admin.describe_health())


@pytest.mark.parametrize(("epoch", "spare"), [(32_766, Identity(7, 32_767)), (32_767, None)])
def test_an_id_is_released_once_and_only_with_an_unused_epoch(epoch: int, spare: Identity | None) -> None:
    sequencer = Sequencer()
    sequencer.set_identity(Identity(7, epoch))
    assert [sequencer.release(), sequencer.release()] == [spare, None]


FORKING_PROGRAM = """
import asyncio, os, sys, flyq
run = asyncio.new_event_loop().run_until_complete
async def send(producer):
    print((await producer.send_and_wait("t", b"v")).offset, flush=True)
async def start():
    client = await flyq.connect(sys.argv[1]).__aenter__()
    first = await client.producer().__aenter__()
    await send(first)
    if sys.argv[2] == "before":
        await first.aclose()
    return client, first
async def finish():
    await first.aclose()
    async with client.producer() as producer:
        await send(producer)
client, first = run(start())
if child := os.fork():
    os.waitpid(child, 0)
run(finish())
os._exit(0)
"""


@pytest.mark.slow
@pytest.mark.parametrize("closed", ["before", "after"])
async def test_parent_and_child_do_not_reuse_the_same_id(broker: FlyqBroker, closed: str) -> None:
    command = [sys.executable, "-c", FORKING_PROGRAM, broker.bootstrap_servers, closed]
    result = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, timeout=60)
    assert result.stdout.split() == ["0", "1", "2"], result.stderr


@pytest.mark.slow
async def test_an_open_producer_is_refused_in_a_child_that_runs_the_inherited_loop(broker: FlyqBroker) -> None:
    program = FORKING_PROGRAM.replace("run(finish())", "run(send(first))")
    command = [sys.executable, "-c", program, broker.bootstrap_servers, "never"]
    result = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, timeout=60)
    assert result.stdout.split() == ["0", "1"], result.stderr
    assert "UsageError: this client was started in another process" in result.stderr
