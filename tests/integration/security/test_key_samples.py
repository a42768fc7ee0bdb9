"""The sample of keys before a write reads nothing that the writer may not read."""

import asyncio

import aiohttp
import pytest

from flyq.cli.produce import key_hashes
from flyq.gateway.rest import key_hashes as http_hashes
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


@pytest.mark.slow
async def test_a_token_that_may_only_write_gets_no_sample_of_its_user(secure, monkeypatch):
    async with secure.connect() as client:
        await client.admin.create_topics({"t": {"num_partitions": 2, "configs": {"cleanup.policy": "compact"}}})
        full = await client.admin.create_token(secure.admin_login.user)
        write_only = await client.admin.create_token(secure.admin_login.user, scopes=[Operation.WRITE])
    sampled = []
    monkeypatch.setattr(http_hashes.KeyHashWarnings, "_add_keys", lambda *_: sampled.append(1) or asyncio.sleep(0))
    monkeypatch.setattr(http_hashes, "mismatch_warning", lambda *_: sampled and "about the keys")

    async def warning(token):
        url, headers = f"https://localhost:{secure.port}/v1/topics/t/records", {"Authorization": f"Bearer {token}"}
        sampled.clear()
        async with aiohttp.ClientSession(headers=headers) as http:
            response = await http.post(url, json={"key": "k", "value": "v"}, ssl=secure.tls)
            assert response.status == 200
            return (await response.json()).get("warning")

    assert await warning(full) == "about the keys"
    assert await warning(write_only) is None
