"""describe_compaction and run_compaction where there is nothing to compact; the rest needs real logs."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from flyq.broker.services.admin.compaction import describe_compaction, run_compaction
from flyq.model.errors import InternalTopic, NotReady, UnknownTopic, UnknownTopicId
from flyq.model.messages import compaction as k
from flyq.model.messages.core import PartitionRef
from flyq.protocol import apis
from flyq.protocol.request import Request


async def test_internal_topics_compact_themselves(
    world: Any, partition: Any, make_request: Callable[..., Request]
) -> None:
    request = make_request(apis.DESCRIBE_COMPACTION, k.DescribeCompactionRequest(partitions=[PartitionRef(1, 0)]))
    [info] = (await describe_compaction(world.logs, request)).message.partitions
    assert (info.state, info.error) == ("not-compacted", 0)
    assert "is internal" in info.reason
    request = make_request(apis.RUN_COMPACTION, k.RunCompactionRequest([PartitionRef(1, 0), PartitionRef(7, 0)]))
    own, unknown = (await run_compaction(world.logs, request)).message.partitions
    assert own.error in (InternalTopic.code, NotReady.code)
    assert unknown.error == UnknownTopicId.code


@pytest.mark.slow
async def test_pages_and_names(world: Any, make_request: Callable[..., Request]) -> None:
    world.add_topic("big", 5, partitions=1200)
    seen: list[int] = []
    after = None
    for _ in range(3):
        found = (
            await describe_compaction(
                world.logs, make_request(apis.DESCRIBE_COMPACTION, k.DescribeCompactionRequest(after=after))
            )
        ).message
        seen += [info.partition for info in found.partitions]
        after = found.next_page
    assert seen == list(range(1200))
    assert after is None
    try:
        await describe_compaction(
            world.logs, make_request(apis.DESCRIBE_COMPACTION, k.DescribeCompactionRequest(["nope"]))
        )
    except UnknownTopic as error:
        assert "nope" in error.message
    else:
        raise AssertionError("an unknown topic was described")
