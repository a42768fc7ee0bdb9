"""Activates the feature level for Kafka's batch format (magic 2), which older brokers cannot compact or convert."""

from __future__ import annotations

from flyq.broker.services.context import ClusterContext
from flyq.broker.services.feature_level import FeatureLevel
from flyq.model.feature_levels import KAFKA_LEVEL


class KafkaLevel(FeatureLevel):
    """Raises the feature level to `KAFKA_LEVEL` on demand. Magic 2 batches may be stored once it is active."""

    def __init__(self, context: ClusterContext) -> None:
        super().__init__(context, KAFKA_LEVEL, "records from Kafka clients")
