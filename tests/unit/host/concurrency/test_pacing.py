"""Long iterations let other tasks run, and lose or reorder nothing."""

import asyncio
import random

import pytest

from flyq.host.concurrency.pacing import IDS_PER_SORT, ITEMS_PER_TURN, Paced, sorted_after


async def test_other_callbacks_run_after_each_turn():
    seen, counts = [], []
    async for item in Paced(range(3 * ITEMS_PER_TURN)):
        seen.append(item)
        asyncio.get_running_loop().call_soon(lambda: counts.append(len(seen)))
    assert seen == list(range(3 * ITEMS_PER_TURN)) and set(counts) == {ITEMS_PER_TURN, 2 * ITEMS_PER_TURN}


@pytest.mark.parametrize("count", [0, 1, IDS_PER_SORT, 2 * IDS_PER_SORT + 1])
@pytest.mark.parametrize("after", [b"", b"5", b"z"])
async def test_sorting_in_runs(count, after):
    ids, turns = [b"%d" % number for number in random.Random(1).sample(range(count), count)], []
    asyncio.get_running_loop().call_soon(turns.append, 1)
    assert list(await sorted_after(ids, after)) == sorted(name for name in ids if name > after)
    assert bool(turns) == (count > IDS_PER_SORT)
