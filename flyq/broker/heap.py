"""Keeps the state of a large broker out of garbage collections, whose pauses would otherwise grow with it.

The survivors of a slow collection are frozen (`gc.freeze`), so that no later one scans them. Reference counting still
frees frozen objects, but not their cycles. Everything is therefore collected again when the heap has outgrown what the
state explains. Sizes are in the blocks of `sys.getallocatedblocks`, because counting objects would scan them.
"""

from __future__ import annotations

import asyncio
import gc
import sys
from collections.abc import Awaitable, Callable

from flyq.host.clock import thread_time
from flyq.metadata.image.image import MetadataImage
from flyq.model.limits import DEFAULT_REPLICATION_FACTOR

LARGE_STATE_BLOCKS = 200_000
"""A broker with less state leaves garbage collection to Python."""
SLOW_SECONDS = 0.02
"""Freezing after faster collections too would mostly freeze requests in flight."""
SLOW_AFTER_GROWTH_SECONDS = 0.005
"""The threshold once the state has grown by a hundredth since the last freeze."""
_INTERVAL_SECONDS = 2.0
_BLOCKS_PER_REPLICA = 150
_BLOCKS_PER_TRANSACTIONAL_ID = 10
_GROUP_BYTES_PER_BLOCK = 64


def state_blocks(image: MetadataImage) -> int:
    """Estimate the blocks that one broker needs for the metadata and its replicas, without their logs' contents."""
    share = DEFAULT_REPLICATION_FACTOR / max(len(image.brokers), DEFAULT_REPLICATION_FACTOR)
    group_bytes = image.groups.size if image.groups else 0
    return (
        int(image.partition_count * share) * _BLOCKS_PER_REPLICA
        + len(image.transactions.ids) * _BLOCKS_PER_TRANSACTIONAL_ID
        + group_bytes // _GROUP_BYTES_PER_BLOCK
    )


class HeapFreezer:
    """Affects the whole process, so a broker that is embedded in an application must not use it."""

    def __init__(self) -> None:
        self._has_frozen, self._frozen_state, self._last_state = False, 0, 0
        self._startup_blocks = self._other_blocks = sys.getallocatedblocks()

    async def run(self, state: Callable[[], Awaitable[int | None]]) -> None:
        """Call `collect` periodically, with the result of `state` unless that is None."""
        while self._startup_blocks:  # PYTHONMALLOC=malloc counts no blocks, so frozen garbage would go unnoticed
            await asyncio.sleep(_INTERVAL_SECONDS)
            if (current := await state()) is not None:
                self.collect(current)

    def collect(self, state: int) -> None:
        """Collect garbage if the broker is large, or has been. `state` estimates the blocks that the broker needs."""
        growth, self._last_state = state - self._last_state, state
        if growth >= LARGE_STATE_BLOCKS:
            self._freeze_new_state(state)
            return
        thaws = self._has_frozen and sys.getallocatedblocks() > 2 * (state + self._other_blocks)
        if thaws:
            gc.unfreeze()
        elif state < LARGE_STATE_BLOCKS:
            return
        started = thread_time()
        gc.collect()
        has_grown = state > self._frozen_state * 1.01
        if thread_time() - started >= (SLOW_AFTER_GROWTH_SECONDS if has_grown else SLOW_SECONDS):
            gc.freeze()
            self._has_frozen, self._frozen_state = True, state
        if thaws:  # what remains is in use, for example by connections
            self._other_blocks = max(sys.getallocatedblocks() - state, self._startup_blocks)

    def _freeze_new_state(self, state: int) -> None:
        """Freeze without a collection, which would take long after a sudden growth such as the start of the broker."""
        if not self._has_frozen:
            self._other_blocks = max(sys.getallocatedblocks() - state, self._startup_blocks)
        gc.freeze()
        self._has_frozen, self._frozen_state = True, state
