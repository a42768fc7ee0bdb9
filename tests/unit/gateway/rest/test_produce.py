"""An HTTP produce request is refused before it writes, and asks the broker for nothing that it does not need."""

import json
import threading
from types import SimpleNamespace

import aiohttp
import pytest

from flyq.gateway.rest.produce import RestProduce
from flyq.gateway.rest.produce_input import parse_records
from flyq.model import limits
from flyq.model.errors import UnknownTopic
from flyq.model.messages import core as m
from flyq.protocol.apis import METADATA, PRODUCE
from flyq.protocol.request import Reply


async def post(server, value="v", query="", **topic_fields):
    """Return the status, and the operations that the request has caused."""
    partitions = [m.PartitionInfo(number, 1, 1, [1], [1]) for number in range(2)]
    topic = m.TopicInfo(name="t", topic_id=7, partitions=partitions, max_message_bytes=10**6, **topic_fields)
    replies = {
        METADATA.name: Reply(m.MetadataResponse("cluster", 3, 1, [], [topic])),
        PRODUCE.name: Reply(m.ProduceResponse([m.ProduceResult(base_offset=0)])),
    }
    server.respond, server.requests = lambda request: replies[request.api.name], []
    url = f"http://127.0.0.1:{server.port}/v1/topics/t/records{query}"
    async with aiohttp.request("POST", url, json={"key": "k", "value": value}) as response:
        return response.status, [request.api for request in server.requests]


async def test_the_keys_of_a_topic_that_is_not_compacted_are_not_sampled(server):
    assert await post(server) == (200, [METADATA, PRODUCE])


async def test_an_unknown_topic_or_parameter_writes_nothing(server):
    assert await post(server, error=UnknownTopic.code) == (404, [METADATA])
    assert await post(server, query="?partial=1&key=k") == (400, [METADATA])


async def test_only_a_large_request_is_refused_while_responses_fill_the_memory(server):
    server.registry.unsent = limits.UNSENT_BYTE_BUDGET + 1
    assert await post(server, "v" * 3000) == (503, [METADATA])
    assert await post(server) == (200, [METADATA, PRODUCE])


async def test_only_a_small_body_is_parsed_on_the_event_loop(server, monkeypatch):
    is_on_loop = []

    def parse(*arguments):
        is_on_loop.append(threading.current_thread() is threading.main_thread())
        return parse_records(*arguments)

    monkeypatch.setattr("flyq.gateway.rest.produce.parse_records", parse)
    for size in (1, 3000):
        await post(server, "v" * size)
    assert is_on_loop == [True, False]


@pytest.mark.parametrize(("partitioner", "topics"), [("", []), ("kafka-crc32", []), ("a-plugin", ["t"])])
async def test_only_a_plugin_partitioner_has_a_status(server, partitioner, topics):
    await post(server, partitioner=partitioner)
    assert list(server.partitioners) == topics


def plan_of(*records):
    """Plan a write at the time 5000, to a topic whose records expire after a second."""
    produce = SimpleNamespace(_expiry_ms=lambda topic: 1000)
    partitions = [m.PartitionInfo(0, 1, 1, [1], [1])]
    topic = m.TopicInfo(name="t", topic_id=7, partitions=partitions, max_message_bytes=10**6)
    return RestProduce._plan(produce, parse_records(json.dumps(records).encode(), 5000), 5000, topic, False)


def test_one_expired_record_among_current_ones_is_warned_of():
    assert plan_of({"value": "v"}, {"value": "v", "timestamp": 1}).warning


def test_one_hashed_key_among_other_records_counts():
    assert plan_of({"value": "v"}, {"value": "v", "key": "k"}).hashes_keys
