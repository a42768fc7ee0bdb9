import pytest

import flyq


@pytest.fixture
async def client(flyq_broker):
    """A client whose broker has the compacted topic `t`."""
    async with flyq.connect(flyq_broker.bootstrap_servers) as client:
        await client.admin.create_topics({"t": {"num_partitions": 2, "configs": {"cleanup.policy": "compact"}}})
        yield client


@pytest.fixture
async def write(client):
    """Sends each keyword as a key, and returns the last result."""
    producer = client.producer()

    async def write(**values):
        return [await producer.send_and_wait("t", value, key=key.encode()) for key, value in values.items()][-1]

    return write
