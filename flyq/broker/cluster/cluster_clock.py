"""The clock that credentials follow: the median of the brokers' clocks (see `flyq.security.authn.clocks`).

A DESCRIBE_CLOCK request has the body `[]`. Its response is `[wall clock in ms]`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import NamedTuple

import msgspec

from flyq.broker.cluster.cluster_consensus import Calls
from flyq.broker.cluster.peer_dispatcher import CallResponse
from flyq.host.clock import Clock
from flyq.host.concurrency.tasks import start_loop
from flyq.metadata.image.image import MetadataImage
from flyq.model import cbor
from flyq.model.errors import FlyqError
from flyq.replica.peers.calls import Method
from flyq.security.authn.clocks import Clocks, median_bounds

REFRESH_SECONDS = 10.0
KEEP_SECONDS = 600.0
"""How long the clock of a broker that does not respond still counts."""
_POLL_SECONDS = 1.0
_CALL_SECONDS = 1.0
_ERROR_MS = 1_000
"""More than the error of a sample, so a broker whose clock is right uses it unchanged."""


class _Sample(NamedTuple):
    """Another broker's wall clock, as an offset from this broker's monotonic clock, which is never set."""

    offset_ms: float
    taken_at: float


class ClusterClock:
    """Follows the clocks of the other brokers, once the cluster has users."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._offset_at_start_ms = clock.wall_ms() - clock.monotonic() * 1000
        self._samples: dict[int, _Sample] = {}
        self._bounds = median_bounds(())
        self._calls: Calls | None = None
        self._peers: Callable[[], list[int]] = list
        self._task: asyncio.Task[None] | None = None

    def start(self, broker_id: int, calls: Calls | None, image: Callable[[], MetadataImage]) -> None:
        """Follow the other brokers' clocks. `calls` is None on a standalone broker."""
        if calls is not None:
            self._calls, self._peers = calls, lambda: _brokers_to_ask(broker_id, image())
            self._task = start_loop("flyq-cluster-clock", self._run)

    async def stop(self) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])

    def wall_ms(self) -> int:
        """Return the cluster's time. Unless two other brokers' clocks are known, it is this broker's."""
        own_ms = self._clock.wall_ms()
        if not self._samples:
            return own_ms
        (lowest, highest), monotonic_ms = self._bounds, self._clock.monotonic() * 1000
        return int(min(max(own_ms, monotonic_ms + lowest - _ERROR_MS), monotonic_ms + highest + _ERROR_MS))

    async def read(self, client_ms: int | None) -> Clocks:
        """Return all known clocks, for a request that stores a time. `client_ms` is the time that the client sent."""
        await self._refresh()
        monotonic_ms = self._clock.monotonic() * 1000
        others = (int(monotonic_ms + sample.offset_ms) for sample in self._samples.values())
        steady_ms = int(monotonic_ms + self._offset_at_start_ms)
        return Clocks(self.wall_ms(), (self._clock.wall_ms(), *others), client_ms, steady_ms)

    async def respond(self, peer: int, body: bytes, payload: memoryview) -> CallResponse:
        """Handle DESCRIBE_CLOCK."""
        return cbor.encode([self._clock.wall_ms()]), ()

    async def _run(self) -> None:
        while True:
            await self._refresh()
            await asyncio.sleep(_POLL_SECONDS)

    async def _refresh(self) -> None:
        now = self._clock.monotonic()
        self._use({peer: sample for peer, sample in self._samples.items() if now - sample.taken_at < KEEP_SECONDS})
        recent = {peer for peer, sample in self._samples.items() if now - sample.taken_at < REFRESH_SECONDS}
        await asyncio.gather(*(self._ask(peer) for peer in self._peers() if peer not in recent))

    async def _ask(self, peer: int) -> None:
        assert self._calls is not None
        sent_at = self._clock.monotonic()
        try:
            body, _ = await self._calls.call(peer, Method.DESCRIBE_CLOCK, cbor.encode([]), timeout=_CALL_SECONDS)
            (wall_ms,) = msgspec.convert(cbor.decode(body), tuple[int])
        except (FlyqError, msgspec.ValidationError):
            return
        received_at = self._clock.monotonic()
        if received_at - sent_at <= _CALL_SECONDS:  # this process may have been paused
            taken_at = (sent_at + received_at) / 2
            self._use(self._samples | {peer: _Sample(wall_ms - taken_at * 1000, taken_at)})

    def _use(self, samples: dict[int, _Sample]) -> None:
        self._samples = samples
        self._bounds = median_bounds([sample.offset_ms for sample in samples.values()])


def _brokers_to_ask(broker_id: int, image: MetadataImage) -> list[int]:
    if not image.security.users:
        return []
    return [
        broker.broker_id for broker in image.brokers.values() if broker.broker_id != broker_id and not broker.fenced
    ]
