"""Obtains an idempotent producer's ID and later epochs from any broker (P1, P5).

An *identity* is a producer ID with an epoch. A *spare* ID is that of a closed producer, which the client's next
producer reuses instead of requesting a new ID.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable

from flyq.client.cluster.cluster import Cluster
from flyq.client.producer.sequences import Identity, Sequencer
from flyq.host.concurrency.tasks import start_loop
from flyq.model.errors import ClientClosed, FlyqError, OutcomeUnknown
from flyq.model.messages.producer import InitProducerIdRequest, InitProducerIdResponse
from flyq.protocol import apis


class IdentitySource:
    """Fetches producer IDs and epochs. `on_change` is called with None on success, or with a permanent error."""

    def __init__(self, cluster: Cluster, sequencer: Sequencer, on_change: Callable[[FlyqError | None], None]) -> None:
        self._cluster = cluster
        self._sequencer = sequencer
        self._on_change = on_change
        self._pid = os.getpid()
        self._task: asyncio.Task[None] | None = None

    def fetch_soon(self) -> None:
        """Start fetching a producer ID or epoch in the background, unless a fetch is already running."""
        if self._task is None:
            self._task = self._cluster.own(start_loop("flyq-producer-id", self._fetch, on_failure=self._on_change))

    def stop(self) -> None:
        """Stop fetching, and make the producer ID available to the client's next producer."""
        if self._task is not None:
            self._task.cancel()
        if (spare := self._sequencer.release()) is not None:
            self._cluster.spare_producer_ids.setdefault(self._pid, []).append(spare)

    async def _fetch(self) -> None:
        """Fetch an identity, retrying indefinitely; waiting records fail at their own delivery timeout.

        Retrying after an unknown outcome is safe, because an extra epoch increment has no effect on the log.
        """
        attempt = 0
        previous = self._sequencer.identity_to_bump
        try:
            while True:
                try:
                    identity = await self._request_identity(previous)
                    break
                except FlyqError as error:
                    if isinstance(error, ClientClosed) or not (error.retriable or isinstance(error, OutcomeUnknown)):
                        self._task = None
                        self._on_change(error)
                        return
                attempt += 1
                await asyncio.sleep(self._cluster.backoff.delay(attempt))
        finally:
            self._task = None
        self._sequencer.set_identity(identity)
        if previous is not None:
            self._cluster.events.emit(
                "producer_epoch_raised",
                f"producer {previous.producer_id} continues as {identity.producer_id} with epoch {identity.epoch} "
                "to reset a partition's sequence numbers",
                producer_id=identity.producer_id,
                epoch=identity.epoch,
            )
        self._on_change(None)

    async def _request_identity(self, previous: Identity | None) -> Identity:
        # Reuse a closed producer's ID only as this producer's first identity. Needing another identity may mean that
        # the reused ID was fenced, and then the other spare IDs are probably fenced too.
        if self._sequencer.identity is None and (spares := self._cluster.spare_producer_ids.get(os.getpid())):
            return Identity(*spares.pop())
        request = InitProducerIdRequest() if previous is None else InitProducerIdRequest(*previous)
        response = await self._cluster.request_any_broker(apis.INIT_PRODUCER_ID, request, InitProducerIdResponse)
        return Identity(response.producer_id, response.producer_epoch)
