"""HTTP writes share samples of a topic's keys, which each user takes with their own permissions."""

import asyncio
from types import SimpleNamespace

import pytest

from flyq.gateway.rest import key_hashes
from flyq.model.errors import NotLeader
from flyq.model.messages import core as m
from flyq.protocol import apis
from tests.support.storage.placed_keys import placed_keys
from tests.support.timeouts import HANG_SECONDS


def topic(leaders=(1, 1, 1), **fields):
    partitions = [m.PartitionInfo(number, leader, 1, [1], [1]) for number, leader in enumerate(leaders)]
    return m.TopicInfo(**{"name": "compacted", "topic_id": 1, "partitions": partitions} | fields)


class Broker:
    """Has keys that librdkafka has placed. `samples` counts the samples, and `fetched` lists the partitions read."""

    def __init__(self):
        self.batches = placed_keys("kafka-crc32", partitions=3)
        self.ends = [m.OffsetResult(offset=20)] * 3
        self.may_read, self.now = True, 0.0
        self.samples, self.fetched = 0, []
        self.warnings = key_hashes.KeyHashWarnings(self.dispatch, lambda name: name == "compacted", lambda: self.now)

    async def dispatch(self, request, api, message):
        if api is apis.DESCRIBE_TOPICS:
            self.samples += 1
            return m.DescribeTopicsResponse([m.TopicDescription(may_read=self.may_read)]), b""
        if api is apis.LIST_OFFSETS:
            return m.ListOffsetsResponse([self.ends[query.partition] for query in message.partitions]), b""
        self.fetched.append(message.partitions[0].partition)
        return None, self.batches[self.fetched[-1]]

    async def warns(self, user="alice", scopes=(), info=None):
        peer = SimpleNamespace(principal=user, scopes=scopes)
        return await self.warnings.warning(peer, info or topic()) is not None


@pytest.fixture
async def broker(monkeypatch):
    monkeypatch.setattr(key_hashes, "peer_of", lambda peer: peer)
    monkeypatch.setattr(key_hashes, "WRITE_SAMPLE", key_hashes.WRITE_SAMPLE._replace(seconds=HANG_SECONDS))
    broker = Broker()
    yield broker
    await broker.warnings.close()


def test_only_compacted_topics_with_several_partitions_and_a_known_hash_are_sampled():
    topics = [topic(), topic(name="other"), topic(leaders=[1]), topic(partitioner="round-robin")]
    assert list(map(Broker().warnings.applies_to, topics)) == [True, False, False, False]


async def test_keys_are_not_read_for_a_user_who_may_only_write(broker):
    broker.may_read = False
    assert not await broker.warns() and broker.fetched == []


async def test_partitions_that_are_empty_or_unavailable_are_not_read(broker):
    broker.ends += [m.OffsetResult(offset=0), m.OffsetResult(offset=20, error=NotLeader.code)]
    await broker.warns(info=topic(leaders=[1, None, 1, 1, 1]))
    assert broker.fetched == [0, 2]


async def test_a_sample_is_not_shared_between_permissions_or_forms_of_a_topic(broker):
    await broker.warns()
    await broker.warns(user="bob")
    await broker.warns(scopes=("write",))
    for changed in (topic(topic_id=2), topic(leaders=[1, 1]), topic(partitioner="kafka-crc32")):
        await broker.warns(info=changed)
    assert broker.samples == 6


async def test_writes_wait_for_one_sample_however_long_it_takes(broker):
    first = asyncio.ensure_future(broker.warns())
    await asyncio.sleep(0)
    broker.now = 1000.0
    assert await broker.warns() and await first
    assert broker.samples == 1


async def test_a_recent_result_is_used_until_the_next_sample_has_ended(broker):
    assert await broker.warns()
    broker.may_read, broker.now = False, 59.0
    assert await broker.warns()
    await broker.warnings.close()
    assert broker.samples == 1
    broker.now = 60.0
    assert await broker.warns()
    await broker.warnings.close()
    assert not await broker.warns()


async def test_an_old_result_is_not_used(broker):
    assert await broker.warns()
    broker.may_read, broker.now = False, 120.0
    assert not await broker.warns()


async def test_the_oldest_result_is_dropped_at_the_limit(broker, monkeypatch):
    monkeypatch.setattr(key_hashes, "_MAX_ENTRIES", 2)
    for user in ("alice", "bob", "carol", "bob"):
        await broker.warns(user)
    assert broker.samples == 3
    await broker.warns("alice")
    assert broker.samples == 4
