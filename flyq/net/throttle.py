"""Delay the requests of a connection that exceeds its quota, and report the throttle time to the client.

A request is held for at most `HELD_SECONDS`, and a large one only while memory is plentiful. After that it is rejected
and reading pauses. Logins and group heartbeats are exempt, so clients keep their sessions and partitions.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Container, Iterable, Sequence
from typing import Protocol

from flyq.host.filesystem import Buffer
from flyq.model.errors import BrokerBusy
from flyq.protocol.assembler import Frame
from flyq.protocol.budget import RECEIVE_BUFFER, ByteBudget
from flyq.protocol.frame import FRAME_SIZE, FrameHeader, Kind
from flyq.protocol.request import Peer

HELD_SECONDS = 10.0
"""Clients ask after 15 s without a word whether the broker is there."""
_LOOK_SECONDS = 1.0


class ClientQuota(Protocol):
    """Whose quotas count; `flyq.security.quotas.ClientQuota` is the real one. Times are the loop's."""

    def wait(self, now: float, sending: int = 0) -> float:
        """Seconds until it may ask for more, counting `sending` response bytes that are not charged yet."""
        ...

    def received(self, size: int, now: float, requests: int = 1) -> None:
        """Charge `size` received bytes. `requests` is 0 for further bytes of a request."""
        ...

    def sent(self, size: int, now: float) -> None:
        """An answer of `size` bytes goes out."""
        ...


class Meter(Protocol):
    """All quotas; `flyq.security.quotas.Quotas` is the real one."""

    def payer(self, peer: Peer) -> ClientQuota:
        """For a connection, or one HTTP request."""
        ...

    def check_connections(self, peer: Peer, peers: Callable[[], Iterable[Peer]], now: float) -> None:
        """May it stay, beside the others? Raises `QuotaExceeded`."""
        ...


class ConnectionThrottle:
    """Of one connection. Call `holds`, `enter` and `leave` only while there are quotas."""

    __slots__ = ("_budget", "_exempt", "_find", "_found", "_go_on", "_loop", "_peer", "_since", "_timer", "rests")

    def __init__(
        self,
        find: Callable[[Peer], ClientQuota],
        peer: Peer,
        budget: ByteBudget,
        go_on: Callable[[], None],
        exempt: Container[int],
    ) -> None:
        """`find`: see `Meter.payer`. `go_on` is called when requests that were held are worth another look."""
        self._find = find
        self._exempt = exempt
        self._found: ClientQuota | None = None
        self._peer = peer
        self._budget = budget
        self._go_on = go_on
        self._loop = asyncio.get_running_loop()
        self._since: float | None = None
        self._timer: asyncio.TimerHandle | None = None
        self.rests = False
        """The socket is not to be read now."""

    @property
    def _payer(self) -> ClientQuota:
        if self._found is None:
            self._found = self._find(self._peer)
        return self._found

    def holds(self, frame: Frame) -> bool:
        """Must it wait, and with it all behind it?"""
        if self.rests or frame.header.kind != Kind.REQUEST or frame.header.api_key in self._exempt:
            return False
        if self._timer is not None:
            return True
        now = self._loop.time()
        debt = self._payer.wait(now)
        if debt <= 0:
            self._since = None
            return False
        if self._since is None:
            self._since = now
        left = self._since + HELD_SECONDS - now
        if left <= 0 or (frame.cost > RECEIVE_BUFFER and self._budget.used > self._budget.limit // 4):
            return False  # `enter` refuses it
        self._timer = self._loop.call_later(min(debt, left, _LOOK_SECONDS), self._look)
        return True

    def enter(self, header: FrameHeader) -> None:
        """A request begins. Raises `BrokerBusy` for one that could not be held any longer."""
        now = self._loop.time()
        if header.api_key not in self._exempt and (debt := self._payer.wait(now)) > 0:
            if not self.rests:
                self.close()
                self.rests = True
                self._timer = self._loop.call_later(min(debt, HELD_SECONDS), self._look)
            raise BrokerBusy(f"quota exceeded; retry in {debt:.1f} s")
        self._payer.received(header.size, now)

    def leave(self, metadata: bytes, payload: Sequence[Buffer]) -> int:
        """An answer goes out. Returns the milliseconds for which the client should ask nothing."""
        now = self._loop.time()
        self._payer.sent(FRAME_SIZE + len(metadata) + sum(map(len, payload)), now)
        return math.ceil(self._payer.wait(now) * 1000)

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _look(self) -> None:
        self._timer = None
        if self.rests:
            self.rests, self._since = False, None
        self._go_on()
