"""Inter-broker calls and the tracking of those in flight.

Invariant: a sent call completes exactly once, with a response, a timeout, or an unknown outcome on disconnect. Both
sides limit the number and size of in-flight calls per peer.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from enum import IntEnum
from typing import NamedTuple, TypeAlias

from flyq.model.errors import BrokerBusy, FlyqError, OutcomeUnknown
from flyq.model.limits import MAX_PEER_CALL_BYTES, MAX_PEER_CALLS

Response: TypeAlias = tuple[bytes, memoryview]
"""Body and payload."""


class Method(IntEnum):
    """Numbers on the wire; they never change their meaning."""

    BEAT = 1
    """To Raft's leader: this broker lives (B5)."""
    PROPOSE = 2
    """To Raft's leader: a command."""
    BARRIER = 3
    """To Raft's leader: how far is everything that was committed?"""
    FORWARD = 4
    """A client's request for partitions that the other one leads."""
    WAIT_SERVING = 5
    """Answer when these partitions can be written, as far as you lead them."""
    COMPARE_METADATA = 6
    """To a voter: the checksum of its metadata at an index (M13)."""
    DESCRIBE_QUORUM = 7
    """To Raft's leader: the progress of each voter and observer."""


class Quota:
    """How much is under way with one peer."""

    def __init__(self) -> None:
        self.count = 0
        self.size = 0

    def take(self, size: int) -> bool:
        """Room for a call of that many bytes? A single one may have any size."""
        if self.count >= MAX_PEER_CALLS or (self.count and self.size + size > MAX_PEER_CALL_BYTES):
            return False
        self.count += 1
        self.size += size
        return True

    def give(self, size: int) -> None:
        """A call has ended."""
        self.count -= 1
        self.size -= size


class _Call(NamedTuple):
    peer: int
    size: int
    answer: asyncio.Future[Response]


class InFlightCalls:
    """Calls that this broker has made. Correlations are never given twice in one life, as far as 32 bits reach."""

    def __init__(self, make_future: Callable[[], asyncio.Future[Response]]) -> None:
        self._make_future = make_future
        self._calls: dict[int, _Call] = {}
        self._quotas: dict[int, Quota] = {}
        self._last = 0

    def __len__(self) -> int:
        return len(self._calls)

    def begin(self, peer: int, size: int) -> tuple[int, asyncio.Future[Response]]:
        """A call of `size` bytes is about to be sent. Raises `BrokerBusy`. `end` must follow."""
        if not self._quotas.setdefault(peer, Quota()).take(size):
            raise BrokerBusy(f"too many requests to broker {peer} are in flight; retry with backoff")
        self._last = self._last % 0xFFFFFFFF + 1
        while self._last in self._calls:
            self._last = self._last % 0xFFFFFFFF + 1
        future = self._make_future()
        self._calls[self._last] = _Call(peer, size, future)
        return self._last, future

    def end(self, correlation: int) -> None:
        """Nobody waits for it any more; an answer that comes later is dropped."""
        call = self._calls.pop(correlation)
        self._quotas[call.peer].give(call.size)
        if call.answer.done() and not call.answer.cancelled():
            call.answer.exception()  # seen, though its caller was gone
        call.answer.cancel()

    def answered(self, peer: int, correlation: int, outcome: Response | FlyqError) -> None:
        """The peer has answered. An answer to nothing that is under way with it changes nothing."""
        call = self._calls.get(correlation)
        if call is None or call.peer != peer or call.answer.done():
            return
        if isinstance(outcome, FlyqError):
            call.answer.set_exception(outcome)
        else:
            call.answer.set_result(outcome)

    def lost(self, peer: int) -> None:
        """The link broke: whether its calls were carried out is not known."""
        for call in self._calls.values():
            if call.peer == peer and not call.answer.done():
                call.answer.set_exception(
                    OutcomeUnknown(
                        f"the connection to broker {peer} closed before it responded; the request may have taken effect"
                    )
                )
