"""Brokers that are killed and return with a damaged end of a log (S4, B3, T11)."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

import flyq
from flyq.errors import TransactionAborted
from flyq.testing import LocalCluster

pytestmark = pytest.mark.slow


def damage(root: Path, topic: str, how: str) -> None:
    """Damage the only batch of a topic on one broker."""
    [segment] = root.rglob(f"{topic}-0/*.log")
    data = segment.read_bytes()
    segment.write_bytes({"flipped": data.replace(b"credit", b"cradit"), "cut": b""}[how])


async def read_until(client: flyq.Client, topic: str, last: bytes) -> list[bytes | None]:
    values: list[bytes | None] = []
    async with asyncio.timeout(60), client.consumer(topic, auto_offset_reset="earliest") as consumer:
        while last not in values:
            values.append((await consumer.getone()).value)
    return values


@pytest.mark.parametrize("how", ["flipped", "cut"])
async def test_a_sole_replica_reports_the_loss_and_the_transaction_aborts(tmp_path: Path, how: str) -> None:
    async with LocalCluster(str(tmp_path), 1) as cluster, cluster.connect("test") as client:
        await client.admin.create_topics(["debits", "credits"])
        async with client.producer(transactional_id="pay") as producer:
            with pytest.raises(TransactionAborted):
                async with producer.transaction():
                    await producer.send_and_wait("debits", b"debit")
                    await producer.send_and_wait("credits", b"credit")
                    await cluster.kill(1)
                    damage(tmp_path, "credits", how)
                    await cluster.launch(1)
        async with client.producer() as producer:
            await producer.send_and_wait("debits", b"end")
        assert await read_until(client, "debits", b"end") == [b"end"]
        [debits], [credits] = await cluster.partitions("debits"), await cluster.partitions("credits")
        assert not debits.problems and [problem.kind for problem in credits.problems] == ["data-loss"]


async def test_a_damaged_leader_that_returns_first_does_not_lead(tmp_path: Path) -> None:
    async with LocalCluster(str(tmp_path), 3) as cluster, cluster.connect("test") as client:
        await client.admin.create_topics(["credits"])
        await cluster.wait_in_sync("credits")
        async with client.producer() as producer:
            await producer.send_and_wait("credits", b"credit")
        leader = (await cluster.partitions("credits"))[0].leader
        others = [broker_id for broker_id in cluster.ids if broker_id != leader]
        await asyncio.gather(*map(cluster.kill, cluster.ids))
        damage(tmp_path / str(leader), "credits", "flipped")
        for broker_id in (leader, *others):
            await cluster.launch(broker_id)
        async with client.producer() as producer:
            await producer.send_and_wait("credits", b"end")
        assert await read_until(client, "credits", b"end") == [b"credit", b"end"]
        await cluster.wait_in_sync("credits")
        assert not (await cluster.partitions("credits"))[0].data_loss_possible
