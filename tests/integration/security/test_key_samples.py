"""The sample of keys before a write reads nothing that the writer may not read."""

import asyncio

import pytest

from flyq.cli.produce import key_hashes
from flyq.model.security import Acl, Operation, ResourceKind


@pytest.mark.slow
@pytest.mark.parametrize("may_read", [False, True])
async def test_only_a_writer_that_may_read_samples_keys(secure, monkeypatch, may_read):
    operations = [Operation.WRITE, Operation.READ][: 1 + may_read]
    login = await secure.user("shop", [Acl("User:shop", each, ResourceKind.TOPIC, "t") for each in operations])
    async with secure.connect() as admin:
        await admin.admin.create_topics({"t": {"num_partitions": 2, "configs": {"cleanup.policy": "compact"}}})
    sampled = []
    monkeypatch.setattr(key_hashes, "end_offsets", lambda _, tps: sampled.extend(tps) or asyncio.sleep(0, []))
    async with secure.connect(login) as client:
        topic = (await client.admin.describe_topics(["t"]))["t"]
        await key_hashes.warn_of_other_hash(client._require_open_cluster(), topic, "")
    assert topic.may_read == may_read and len(sampled) == 2 * may_read
