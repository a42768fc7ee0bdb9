"""Reading the groups of one request."""

import asyncio

from flyq.kafka.handlers.group_common import read_groups


async def test_groups_are_read_concurrently_within_a_limit_and_returned_in_order():
    running, peaks = set(), []

    async def read(group):
        running.add(group)
        peaks.append(len(running))
        for _ in range(3 - group % 3):
            await asyncio.sleep(0)
        running.remove(group)
        return -group

    assert await read_groups(read, range(100)) == [-group for group in range(100)]
    assert 1 < max(peaks) < 100
