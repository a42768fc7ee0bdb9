"""A read that waits in a queue is dropped if its client leaves, whichever protocol brought it."""

from __future__ import annotations

import asyncio

import pytest

from flyq.host.client_queue import ClientQueue
from flyq.model.messages import core as m
from flyq.net.client import ClientConnection
from flyq.protocol import apis
from flyq.storage.log.log import Log
from tests.support.client_transactions import until


async def search_natively(rig, topic_id):
    connection = await ClientConnection.open("127.0.0.1", rig.port)
    request = m.ListOffsetsRequest([m.OffsetQuery(topic_id, 0, 5)])
    connection.start_call(apis.LIST_OFFSETS, request, expect_reply=False)
    return connection.abort


async def search_over_http(rig, topic_id):
    _, writer = await asyncio.open_connection("127.0.0.1", rig.port)
    writer.write(b"GET /v1/topics/t/records?from=@5 HTTP/1.1\r\nHost: localhost\r\n\r\n")
    return writer.close


@pytest.mark.parametrize("search", [search_natively, search_over_http])
async def test_a_timestamp_search_is_dropped(rig, monkeypatch, search):
    topic_id = await rig.create("t")
    await rig.produce("t", b"a")
    searched = []
    monkeypatch.setattr(Log, "offset_for_timestamp", lambda log, at, *_: searched.append(at) or (0, at))
    (partition,) = rig.broker.core._partitions.partitions
    queue = partition._context.reads._scan_queues["t"] = ClientQueue("searches")
    counts = rig.broker._gateway.counts
    connections = counts.open
    async with queue.turn(None):
        leave = await search(rig, topic_id)
        await until(lambda: queue._waiting_since)
        leave()
        await until(lambda: counts.open == connections)
    assert await partition.offset_for_timestamp(7) == (0, 7)
    assert searched == [7]
