"""Activates the feature level for Kafka's batch format (magic 2), which older brokers cannot compact or convert."""

from __future__ import annotations

import asyncio

from flyq.broker.services.context import ClusterContext
from flyq.broker.services.proposer import Proposer
from flyq.model.errors import FlyqError, NotAvailable
from flyq.model.feature_levels import KAFKA_LEVEL

_TIMEOUT_SECONDS = 10.0


class KafkaLevel:
    """Raises the feature level to `KAFKA_LEVEL` on demand. Concurrent callers share one proposal."""

    def __init__(self, context: ClusterContext) -> None:
        self._context = context
        self._attempt: asyncio.Task[str] | None = None

    @property
    def is_active(self) -> bool:
        """Whether magic 2 batches may be stored."""
        return self._context.image().feature_level >= KAFKA_LEVEL

    async def activate(self, feature: str = "records from Kafka clients") -> None:
        """Activate the level if necessary. On failure, raises `NotAvailable`, saying that `feature` needs the level."""
        if self.is_active:
            return
        if self._attempt is None or self._attempt.done():
            self._attempt = asyncio.create_task(self._propose())
        reason = await asyncio.shield(self._attempt)
        if reason:
            raise NotAvailable(f"{feature} need feature level {KAFKA_LEVEL}: {reason}")

    async def _propose(self) -> str:
        """Propose the level. Return an empty string if it is now active, or otherwise the reason why it is not."""
        try:
            deadline = asyncio.get_running_loop().time() + _TIMEOUT_SECONDS
            await Proposer(self._context).raise_feature_level(KAFKA_LEVEL, deadline)
        except FlyqError as error:
            return error.message
        brokers = self._context.image().brokers
        outdated_brokers = sorted(broker_id for broker_id, broker in brokers.items() if broker.level < KAFKA_LEVEL)
        return "" if self.is_active else f"upgrade these brokers first: {', '.join(map(str, outdated_brokers))}"
