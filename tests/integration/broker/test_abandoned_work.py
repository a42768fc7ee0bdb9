"""A read that waits in a queue is dropped if its client leaves, whichever protocol brought it."""

from __future__ import annotations

import asyncio

import pytest

from flyq.host.concurrency.client_queue import ClientQueue
from flyq.model.messages import core as m
from flyq.net.client import ClientConnection
from flyq.protocol import apis
from flyq.storage.log.log import Log
from tests.support.timeouts import LONG_MS
from tests.support.waiting import until


async def search_natively(rig, topic_id):
    connection = await ClientConnection.open("127.0.0.1", rig.port)
    request = m.ListOffsetsRequest([m.OffsetQuery(topic_id, 0, 5)])
    connection.start_call(apis.LIST_OFFSETS, request, expect_reply=False)
    return connection.abort


async def search_over_http(rig, topic_id):
    _, writer = await asyncio.open_connection("127.0.0.1", rig.port)
    writer.write(b"GET /v1/topics/t/records?from=@5 HTTP/1.1\r\nHost: localhost\r\n\r\n")
    return writer.close


@pytest.mark.interpreted
@pytest.mark.parametrize("search", [search_natively, search_over_http])
async def test_a_timestamp_search_is_dropped(rig, monkeypatch, search):
    topic_id = await rig.create("t")
    await rig.produce("t", b"a")
    searched, peers = [], []
    monkeypatch.setattr("flyq.host.concurrency.client_queue.MIN_DROP_WAIT_MS", 0)
    monkeypatch.setattr(Log, "offset_for_timestamp", lambda log, at, *_: searched.append(at) or (0, at))
    (partition,) = rig.broker.core._partitions.partitions
    queue = partition._context.reads._scan_queues["t"] = ClientQueue("searches", max_wait_ms=LONG_MS)
    acquire = queue.acquire
    async with queue.turn(None):
        monkeypatch.setattr(queue, "acquire", lambda peer: peers.append(peer) or acquire(peer))
        leave = await search(rig, topic_id)
        await until(lambda: peers)
        assert not peers[0].has_left()
        leave()
        await until(peers[0].has_left)
    assert await partition.offset_for_timestamp(7) == (0, 7)
    assert searched == [7]


async def test_a_half_closed_client_gets_the_searches_that_wait_for_each_other(rig, monkeypatch):
    monkeypatch.setattr("flyq.host.concurrency.client_queue.MIN_DROP_WAIT_MS", LONG_MS)
    topic_id = await rig.create("t", 8)
    for partition in range(8):
        await rig.produce("t", b"a", partition=partition)
    request = m.ListOffsetsRequest([m.OffsetQuery(topic_id, partition, 5) for partition in range(8)])
    reply = rig.connection.start_call(apis.LIST_OFFSETS, request)
    rig.connection._transport.write_eof()
    assert [result.error for result in (await reply)[0].partitions] == [0] * 8
