"""Index verification when a broker is unreachable."""

from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

from flyq.client.admin.indexes import IndexAdmin
from flyq.model.errors import BrokerUnreachable
from flyq.model.messages.cluster import PartitionDescription


async def test_an_unreachable_replica_is_reported_for_a_secondary_index():
    error = BrokerUnreachable("broker 2 is down")
    cluster = SimpleNamespace(connection=AsyncMock(side_effect=error))
    admin = IndexAdmin(cluster)
    admin._executor.ask_brokers = AsyncMock(return_value={2: error})
    state = Mock(PartitionDescription, topic="orders", topic_id=7, partition=0, replicas=[2])
    [check] = await admin.verify_indexes([state], ["key"])
    assert (check.broker_id, check.kind, check.error) == (2, "key", error)
