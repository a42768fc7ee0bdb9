"""The producer stores each valid record once and in order, whether current or previous brokers refuse others."""

import asyncio
from random import Random

import pytest

import flyq
from flyq.client.producer.sender import Sender
from flyq.model import errors as e
from tests.compat.deployment import deploy
from tests.compat.versions import CURRENT, PREVIOUS

CONFIGS = {"cleanup.policy": "compact", "validators": "record-size:40"}
REFUSALS = (e.KeyRequired, e.RejectedByValidator)


def record(number):
    value = b"%d" % number
    return None if number % 23 == 5 else value, value.ljust(50) if number % 17 == 3 else value


def is_valid(number):
    key, value = record(number)
    return key is not None and len(value) < 50


async def check(client, results):
    """Compare the input, the results and the log."""
    stored = [(each.offset, int(each.value)) async for batch in client.read("t") for each in batch.records]
    assert [number for _, number in stored] == list(filter(is_valid, range(len(results))))
    assert stored == [(each.offset, n) for n, each in enumerate(results) if not isinstance(each, REFUSALS)]


@pytest.mark.slow
async def test_the_previous_release(previous, tmp_path):
    async with deploy(previous, tmp_path, "standalone") as cluster, flyq.connect(cluster.nodes[1].address) as client:
        await client.admin.create_topics({"t": {"num_partitions": 1, "configs": CONFIGS}})
        producer = client.producer(batch_size=2000)
        await check(client, await producer.send_many("t", [record(number) for number in range(200)]))


@pytest.mark.slow
@pytest.mark.parametrize("version", [pytest.param(PREVIOUS, marks=pytest.mark.heavy), "current"])
async def test_lost_responses_and_a_new_leader_between_the_attempts(version, extract, tmp_path, monkeypatch):
    random, lost_refusal, apply_response = Random(1), asyncio.Event(), Sender._apply_response

    def lose_some(sender, request, response):
        is_refusal = response.partitions[0].error in [error.code for error in REFUSALS]
        if not (is_refusal and not lost_refusal.is_set()) and random.random() < 0.7:
            return apply_response(sender, request, response)
        if is_refusal and not lost_refusal.is_set():
            lost_refusal.set()
            leader.pause()
        return sender._apply_failure(request, e.ConnectionLost("the test dropped the response"))

    async with deploy(CURRENT if version == "current" else extract(version), tmp_path, "cluster") as cluster:
        access = cluster.access
        async with cluster.connect(access.user, access.password, retry_backoff_ms=1) as client:
            await client.admin.create_topics({"t": {"num_partitions": 1, "replication_factor": 3, "configs": CONFIGS}})
            leader = await cluster.leader("t")
            monkeypatch.setattr(Sender, "_apply_response", lose_some)
            producer = client.producer(batch_size=2000, compression="zstd")
            sending = asyncio.create_task(producer.send_many("t", [record(number) for number in range(400)]))
            await lost_refusal.wait()
            await leader.kill()
            await check(client, await sending)
            assert await cluster.leader("t") is not leader
