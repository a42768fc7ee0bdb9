"""How ids show in messages and logs."""

from __future__ import annotations

from flyq.model.ids import BrokerAddress, PartitionId, TopicPartition


def test_ids_have_a_readable_form() -> None:
    assert str(TopicPartition("orders", 3)) == "orders-3"
    assert str(PartitionId(7, 3)) == "7/3"
    assert str(BrokerAddress(1, "localhost", 7171)) == "localhost:7171"
