"""A consumer's iterator behaves like an asynchronous generator, also where the accelerator bypasses that generator."""

from __future__ import annotations

import asyncio
import sys
import weakref
from collections.abc import AsyncGenerator

import pytest

from flyq.client.consumer.consumer import Consumer
from flyq.client.consumer.cursor import Cursor
from flyq.model.errors import ClientClosed


class Source:
    """Returns queued lists of records through the consumer's iteration code."""

    __aiter__, _iterate, _closed = Consumer.__aiter__, Consumer._iterate, False

    def __init__(self, *chunks):
        self.chunks = asyncio.Queue()
        for chunk in chunks:
            self.chunks.put_nowait(chunk)

    def _on_poll(self):
        pass

    async def _next_records(self):
        await asyncio.sleep(0)
        if isinstance(chunk := await self.chunks.get(), Exception):
            raise chunk
        self.cursor = Cursor(chunk, 1)
        return chunk[0], self.cursor


async def by_send(step):
    class Proxy:
        def __await__(self):
            return self

        def __next__(self):
            return step.send(None)

    return await Proxy()


@pytest.mark.parametrize("run", [lambda step: step, asyncio.create_task, by_send])
async def test_every_way_to_await_returns_each_record_once(run):
    records = aiter(Source([1, 2, 3], [4], [5, 6], ClientClosed("closed")))
    assert isinstance(records, AsyncGenerator) and not records.ag_running
    assert [await run(anext(records)) for _ in range(6)] == [1, 2, 3, 4, 5, 6]
    with pytest.raises(StopAsyncIteration):
        await run(anext(records))


async def test_an_error_follows_the_records_and_ends_the_iteration():
    records = aiter(Source([1, 2], [3], ValueError("broken"), [4]))
    assert [await anext(records, None) for _ in range(3)] == [1, 2, 3]
    with pytest.raises(ValueError, match="broken"):
        await anext(records, None)
    assert await anext(records, None) is None


@pytest.mark.parametrize("waits", [False, True])
async def test_a_cancelled_step_takes_no_record(waits):
    records = aiter(source := Source([1] if waits else [1, 2]))
    await anext(records)
    task = asyncio.create_task(anext(records))
    if waits:
        await asyncio.sleep(0)
        with pytest.raises(RuntimeError, match="already running"):
            await anext(records)
    task.cancel()
    await asyncio.wait([task])
    assert task.cancelled() and await anext(records, None) is None
    assert source.cursor.stop() == 1


async def test_a_step_sees_a_seek_after_its_creation_and_runs_once():
    records = aiter(source := Source([1, 2], [7, 8, 9]))
    await anext(records)
    step = anext(records)
    source.cursor.stop()
    assert await step == 7
    step = anext(records)
    assert await step == 8
    with pytest.raises(RuntimeError, match="cannot reuse"):
        await step
    await records.aclose()
    assert await anext(records, None) is None and source.cursor.stop() == 2


@pytest.mark.parametrize("run", [lambda step: step, by_send])
async def test_returned_records_are_freed(run):
    records = aiter(Source([{1}, {2}, {3}], [{4}]))
    references = [weakref.ref(await run(anext(records, None))) for _ in range(2)]
    references.append(weakref.ref(await run(anext(records))))
    await anext(records)
    await records.aclose()
    assert [reference() for reference in references] == [None] * 3


def test_a_cursor_does_not_copy_its_records():
    records = [{1}, {2}, last := {3}]
    before = sys.getrefcount(last)
    cursors = [Cursor(records, at) for at in range(4)]
    after = sys.getrefcount(last)
    assert after == before
    assert list(map(list, cursors)) == [records[at:] for at in range(4)]
