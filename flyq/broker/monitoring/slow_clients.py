"""Closes stalled connections when buffered responses exceed the memory budget.

Within the budget, a client may leave responses unread for a minute. Above the budget, connections whose client has read
nothing for two seconds are closed, those with the most unsent bytes first, until half of the budget is free.
"""

from __future__ import annotations

import logging
from typing import NamedTuple

from flyq.model.limits import UNSENT_BYTE_BUDGET
from flyq.net.registry import ConnectionRegistry, ResponseBuffer

_log = logging.getLogger("flyq.broker")

STALL_SECONDS = 2.0


class _ReadProgress(NamedTuple):
    """A connection's unsent bytes, and the time since which they have not decreased."""

    unsent: int
    since: float


class SlowClientEvictor:
    """Call `evict_stalled` about twice a second with the loop's time."""

    def __init__(self, registry: ConnectionRegistry, budget: int = UNSENT_BYTE_BUDGET) -> None:
        self._registry = registry
        self._budget = budget
        self._progress: dict[ResponseBuffer, _ReadProgress] = {}

    def evict_stalled(self, now: float) -> int:
        """Close stalled connections if the budget is exceeded, and return how many were closed."""
        registry = self._registry
        if registry.unsent <= self._budget:
            self._progress.clear()
            return 0
        progress: dict[ResponseBuffer, _ReadProgress] = {}
        # `slow_readers` holds the response buffers that are not in `connections`, such as those of HTTP clients.
        for connection in (*registry.connections, *registry.slow_readers):
            unsent = connection.unsent
            if unsent:
                before = self._progress.get(connection)
                stalled = before is not None and unsent >= before.unsent
                progress[connection] = _ReadProgress(unsent, before.since if before is not None and stalled else now)
        self._progress = progress
        stuck = [(entry.unsent, c) for c, entry in progress.items() if now - entry.since >= STALL_SECONDS]
        stuck.sort(key=lambda found: found[0], reverse=True)
        closed, freed = 0, 0
        excess = registry.unsent - self._budget // 2
        for unsent, connection in stuck:
            if freed >= excess:
                break
            _log.warning(
                "closed the connection of %s: %d bytes of responses are unread", connection.peer.remote, unsent
            )
            connection.abort()
            freed += unsent
            closed += 1
        return closed
