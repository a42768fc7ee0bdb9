"""Raises the cluster's feature level when a feature is first used (M9)."""

from __future__ import annotations

import asyncio

from flyq.broker.services.context import ClusterContext
from flyq.broker.services.proposer import Proposer
from flyq.model.errors import FlyqError, NotAvailable

_TIMEOUT_SECONDS = 10.0


class FeatureLevel:
    """Raises the feature level to `level` on demand. Concurrent callers share one proposal.

    `feature` is a plural noun for error messages, such as "transactions".
    """

    def __init__(self, context: ClusterContext, level: int, feature: str) -> None:
        self._context = context
        self._level = level
        self._feature = feature
        self._attempt: asyncio.Task[str] | None = None

    @property
    def is_active(self) -> bool:
        """Whether the cluster is at this level or a higher one."""
        return self._context.image().feature_level >= self._level

    async def activate(self, feature: str = "") -> None:
        """Activate the level if necessary. On failure, raises `NotAvailable`, saying that `feature` needs the level.

        If a broker is too old, the error's details have `feature_level`.
        """
        if self.is_active:
            return
        if self._attempt is None or self._attempt.done():
            self._attempt = asyncio.create_task(self._propose())
        reason = await asyncio.shield(self._attempt)
        if reason:
            details = {"feature_level": self._level} if self._outdated_brokers() else None
            raise NotAvailable(f"{feature or self._feature} need feature level {self._level}: {reason}", details)

    async def _propose(self) -> str:
        """Propose the level. Return an empty string if it is now active, or otherwise the reason why it is not."""
        try:
            deadline = asyncio.get_running_loop().time() + _TIMEOUT_SECONDS
            await Proposer(self._context).raise_feature_level(self._level, deadline)
        except FlyqError as error:
            return error.message
        return "" if self.is_active else f"upgrade these brokers first: {', '.join(map(str, self._outdated_brokers()))}"

    def _outdated_brokers(self) -> list[int]:
        brokers = self._context.image().brokers
        return sorted(broker_id for broker_id, broker in brokers.items() if broker.level < self._level)
