"""The records that a read cannot reach, because they follow the start of an open transaction."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from aiohttp import web

from flyq.gateway.dispatcher import RequestDispatcher
from flyq.model.messages import core as m
from flyq.protocol import apis


async def held_back(
    dispatch: RequestDispatcher, request: web.Request, topic_id: int, partitions: Iterable[int]
) -> dict[str, Any]:
    """Return the response field `held_back`, unless committed reads reach the end of all these partitions."""
    queries = [m.OffsetQuery(topic_id, partition, m.AT_LATEST) for partition in partitions]
    if not queries:
        return {}
    # In this order, records that arrive between the two requests are not taken for held back.
    ends, _ = await dispatch(request, apis.LIST_OFFSETS, m.ListOffsetsRequest(queries, read_uncommitted=True))
    stable_ends, _ = await dispatch(request, apis.LIST_OFFSETS, m.ListOffsetsRequest(queries))
    rows = [
        {"partition": query.partition, "offset": stable.offset, "end": end.offset}
        for query, stable, end in zip(queries, stable_ends.partitions, ends.partitions, strict=True)
        if not (stable.error or end.error) and stable.offset < end.offset
    ]
    return {"held_back": rows} if rows else {}
