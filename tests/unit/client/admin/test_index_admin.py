"""Index verification when a broker is unreachable."""

from types import SimpleNamespace
from unittest.mock import AsyncMock

from flyq.client.admin.indexes import IndexAdmin
from flyq.model.errors import BrokerUnreachable


async def test_an_unreachable_replica_is_reported_for_a_secondary_index():
    error = BrokerUnreachable("broker 2 is down")
    cluster = SimpleNamespace(connection=AsyncMock(side_effect=error))
    executor = SimpleNamespace(cluster=cluster, ask_brokers=AsyncMock(return_value={2: error}))
    state = SimpleNamespace(topic="orders", topic_id=7, partition=0, replicas=[2])
    [check] = await IndexAdmin(executor).verify_indexes([state], ["key"])
    assert (check.broker_id, check.kind, check.error) == (2, "key", error)
