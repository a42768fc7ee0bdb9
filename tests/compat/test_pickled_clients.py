"""A client that has not connected can be passed to another process, as in 0.6.0."""

import pickle

import pytest

import flyq


def copied(client):
    return pickle.loads(pickle.dumps(client))  # noqa: S301


async def test_the_copy_connects(flyq_broker):
    async with copied(flyq.connect(flyq_broker.bootstrap_servers)) as client:
        await client.admin.create_topics(["orders"])
        assert "orders" in [topic.name for topic in await client.admin.list_topics()]


@pytest.mark.parametrize("options", [{"user": "ann", "password": "secret"}, {"token": "secret"}])
async def test_the_copy_keeps_its_credentials(options):
    assert await copied(flyq.connect("127.0.0.1:1", **options))._connector._login.secret() == "secret"
