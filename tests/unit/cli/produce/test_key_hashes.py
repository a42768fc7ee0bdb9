"""`flyq produce` samples the keys of a compacted topic, and warns if another hash has placed them."""

from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from flyq.cli.common import latest_batches
from flyq.cli.produce import key_hashes
from flyq.model.errors import NotLeader
from flyq.model.messages import core as m
from tests.support.storage.placed_keys import placed_keys
from tests.support.timeouts import HANG_SECONDS

COMPACTED = {"cleanup.policy": "compact,delete"}


@pytest.fixture
def fetched(monkeypatch):
    """The partitions that were read. librdkafka has placed the keys of the first three, and the others are empty."""
    batches, fetched = placed_keys("kafka-crc32", partitions=3), []

    async def list_offsets(cluster, queries):
        return {tp: m.OffsetResult(offset=20 if tp.partition < 3 else 0) for tp in queries}

    async def batches_before(cluster, tp, end, size):
        fetched.append(tp.partition)
        return batches[tp.partition]

    monkeypatch.setattr(latest_batches, "list_offsets", list_offsets)
    monkeypatch.setattr(key_hashes, "batches_before", batches_before)
    return fetched


async def check(configs=COMPACTED, leaders=(1, 1, 1), may_read=True, option=""):
    topic = m.TopicDescription(
        name="t",
        configs={key: m.ConfigValue(value, "topic") for key, value in configs.items()},
        partitions=[m.PartitionInfo(number, leader, 1, [1], [1]) for number, leader in enumerate(leaders)],
        may_read=may_read,
    )
    await key_hashes.warn_of_other_hash(SimpleNamespace(link_wait=lambda _: HANG_SECONDS), topic, option)


async def test_the_option_overrides_the_partitioner_of_the_topic(fetched, capsys):
    matching = COMPACTED | {"partitioner": "kafka-crc32"}
    await check(matching)
    assert capsys.readouterr().err == ""
    await check(matching, option="kafka-murmur2")
    assert "pass --partitioner kafka-crc32" in capsys.readouterr().err


@pytest.mark.parametrize(
    "case",
    [{"configs": {"cleanup.policy": "delete"}}, {"leaders": [1]}, {"may_read": False}, {"option": "round-robin"}],
    ids=str,
)
async def test_nothing_is_read_if_no_warning_is_possible(fetched, case):
    await check(**case)
    assert fetched == []


async def test_partitions_that_are_empty_or_have_no_leader_are_not_read(fetched):
    await check(leaders=[1, None, 1, 1])
    assert fetched == [0, 2]


async def test_a_failed_sample_is_silent(monkeypatch, capsys):
    monkeypatch.setattr(latest_batches, "list_offsets", AsyncMock(side_effect=NotLeader()))
    await check()
    assert capsys.readouterr().err == ""
