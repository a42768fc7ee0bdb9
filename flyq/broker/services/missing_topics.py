"""Keeps a broker whose metadata is behind from calling a new topic unknown (M22)."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from math import inf
from typing import Generic, TypeVar

from flyq.broker.groups.offsets_topic import topic_named
from flyq.broker.services.context import ClusterContext
from flyq.model.errors import METADATA_BEHIND, FlyqError, NotReady
from flyq.model.messages.core import Message
from flyq.model.request import Reply, ServiceHandler, ServiceRequest, ServiceResult

Q = TypeVar("Q", bound=Message)
R = TypeVar("R", bound=Message)

CATCH_UP_SECONDS = 1.0
"""Short, because the client can ask another broker."""


class MissingTopicCheck(Generic[Q, R]):
    """Wraps the handler of a read. `names` returns the topics that a request names.

    If one is missing and the metadata may be behind, the broker first catches up with the controller, or else raises
    `NotReady`. It does not always do so, because that writes to the Raft log.
    """

    def __init__(
        self, context: ClusterContext, handler: ServiceHandler[Q, R], names: Callable[[Q], Iterable[str] | None]
    ) -> None:
        self._context, self._handler, self._names = context, handler, names
        self._lock = asyncio.Lock()
        self._current_at = -inf
        """Everything that was committed before this event loop time has been applied."""

    def __call__(self, request: ServiceRequest[Q]) -> ServiceResult[R]:
        image = self._context.image()
        is_missing = any(topic_named(image, name) is None for name in self._names(request.message) or ())
        if is_missing and self._context.metadata_may_be_behind():
            return self._handle_when_current(request)
        return self._handler(request)

    async def _handle_when_current(self, request: ServiceRequest[Q]) -> Reply[R] | None:
        if not await self._catch_up():
            raise NotReady(
                f"the metadata of broker {self._context.broker_id} may be behind, so it cannot tell whether a topic "
                "exists; retry, or ask another broker",
                {METADATA_BEHIND: True},
            )
        result = self._handler(request)
        return result if result is None or isinstance(result, Reply) else await result

    async def _catch_up(self) -> bool:
        """Return whether the metadata is now at least as new as the request. Waiting requests share a barrier."""
        if self._context.consensus.leader() is None:
            return False
        now = asyncio.get_running_loop().time
        arrived_at = now()
        deadline = arrived_at + CATCH_UP_SECONDS
        try:
            async with asyncio.timeout_at(deadline), self._lock:
                if self._current_at <= arrived_at:
                    started_at = now()
                    await self._context.within(deadline).barrier()
                    self._current_at = started_at
        except (TimeoutError, FlyqError):
            return False
        return True
