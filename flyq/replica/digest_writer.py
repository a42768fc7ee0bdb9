"""Store the digests of `PeerRestarts` in the background. Nothing waits for that: outdated digests are safe (F8)."""

from __future__ import annotations

import asyncio
import logging

from flyq.model.errors import FlyqError
from flyq.replica.context import ReplicaContext
from flyq.replica.core.peer_restarts import PeerRestarts

_log = logging.getLogger("flyq.replica")

_RETRY_SECONDS = 5.0


class PeerDigestWriter:
    """Runs one write at a time. A broker without peers needs no digests."""

    def __init__(self, context: ReplicaContext, restarts: PeerRestarts, *, has_peers: bool) -> None:
        self._context = context
        self._restarts = restarts
        self._has_peers = has_peers
        self._saving: asyncio.Task[None] | None = None
        self._save_after = 0.0

    def save_if_due(self) -> None:
        """Start a write if the digests have changed."""
        if self._saving is None and self._restarts.unsaved and self._context.clock.monotonic() >= self._save_after:
            self._saving = asyncio.create_task(self._save())

    async def finish(self) -> None:
        """Wait for the running write, and then store any later changes."""
        if self._saving is not None:
            await self._saving
        await self._save()

    async def _save(self) -> None:
        context, restarts = self._context, self._restarts
        unsaved, restarts.unsaved = restarts.unsaved, False
        try:
            if unsaved and self._has_peers and not context.failed:
                await context.run(context.logs.record_peer_digests, dict(restarts.digests))
        except FlyqError as error:
            _log.debug("cannot store the peer digests: %s", error.message)
            restarts.unsaved, self._save_after = True, context.clock.monotonic() + _RETRY_SECONDS
        finally:
            self._saving = None
