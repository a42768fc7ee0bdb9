"""Charge a connection's requests to its client's rate quotas, and work out how long the next ones must wait.

As in Kafka, a request is charged when it starts, and its connection must then wait until the client's debt, which is
its usage beyond the quota, is repaid. Other connections of the same user do not extend that time, so no connection
starves. Each rate has its own wait, and delays only the APIs that it measures.

`net/native_throttle.py` enforces the waits for the native protocol, and `kafka/throttle.py` for Kafka's.

Release builds compile this module with mypyc; see CONTRIBUTING.md for the rules.
"""

from __future__ import annotations

import asyncio
import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Sequence
from typing import Protocol

from flyq.protocol.assembler import Frame
from flyq.protocol.budget import ByteBudget
from flyq.protocol.request import Peer
from flyq.protocol.splitting import RECEIVE_BUFFER
from flyq.security.quotas import BYTES_IN, BYTES_OUT, ClientQuota

MAX_THROTTLE_SECONDS = 10.0
"""The longest that a request waits without its client having been told to. Clients time out much later, after 30 s."""
BACKLOG_SECONDS = 2.0
"""A request this soon after a throttled or refused request was probably sent before the client knew to wait."""
POLL_SECONDS = 1.0
"""The interval at which a throttled connection checks for a raised quota or a shortage of memory."""


class Meter(Protocol):
    """The quotas of all clients, implemented by `flyq.security.quotas.Quotas`."""

    def client_quota(self, peer: Peer) -> ClientQuota:
        """Return the quota to charge for a connection or an HTTP request."""
        ...

    def check_connections(self, peer: Peer, peers: Callable[[], Iterable[Peer]], now: float) -> None:
        """Raise `QuotaExceeded` if the client has too many connections.

        `peers` returns the peers of all open connections, including `peer`.
        """
        ...


class ConnectionThrottle(ABC):
    """One connection's quota state. Its first use must be while quotas are set.

    Attributes:
        reads_paused: The socket must not be read now.
        throttled_frames: The queued frames that wait for a quota without keeping the socket from being read.
        is_closed: The connection is closing, so requests are charged but no longer delayed.
    """

    def __init__(
        self, find_quota: Callable[[Peer], ClientQuota], peer: Peer, budget: ByteBudget, resume: Callable[[], None]
    ) -> None:
        """`find_quota` looks up a peer's quota. `resume` is called when throttled requests may start again."""
        self._find_quota = find_quota
        self._quota: ClientQuota | None = None
        self._peer = peer
        self._budget = budget
        self._resume = resume
        self._loop = asyncio.get_running_loop()
        self._due: dict[str, float] = {}  # for each rate, the time until which requests wait
        self._last_throttled_at = -math.inf
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = math.inf
        self.reads_paused = self.is_closed = False
        self.throttled_frames = 0

    @property
    def quota(self) -> ClientQuota:
        if self._quota is None:
            self._quota = self._find_quota(self._peer)
        return self._quota

    def is_backlogged(self, now: float) -> bool:
        """Return whether the connection is throttled, or was so recently that requests may still be queued up."""
        return self._timer is not None or now - self._last_throttled_at < BACKLOG_SECONDS

    def close(self) -> None:
        self.is_closed, self.reads_paused, self.throttled_frames = True, False, 0
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _delay(self, now: float, rates: Sequence[str]) -> float:
        """Return the seconds that a request measured by `rates` must wait. Raising a quota shortens this time."""
        delay = 0.0
        for rate in rates:
            if (left := self._due.get(rate, now) - now) > 0:
                left = min(left, self.quota.wait_for(rate, now))
                self._due[rate] = now + left
                delay = max(delay, left)
        return delay

    def _wait_for_debt(self, now: float, rates: Sequence[str], max_seconds: float = math.inf) -> None:
        for rate in rates:
            debt = min(self.quota.wait_for(rate, now), max_seconds)
            self._due[rate] = max(self._due.get(rate, now), now + debt)

    def _inherit_debt(self, now: float, rates: Sequence[str], max_seconds: float = math.inf) -> None:
        """Make the first request that a rate measures wait too, or a client could escape its quota by reconnecting."""
        self._wait_for_debt(now, [rate for rate in rates if rate not in self._due], max_seconds)

    def _charge_request(self, now: float, rates: Sequence[str], size: int) -> None:
        self.quota.received(size if BYTES_IN in rates else 0, now)

    def _charge_response(self, now: float, rates: Sequence[str], size: int) -> None:
        if BYTES_OUT in rates:
            self.quota.sent(size, now)

    def _memory_is_needed(self, frame: Frame) -> bool:
        """Return whether other clients need the request memory that `frame` would occupy while throttled."""
        budget = self._budget
        return budget.is_contended or (frame.cost > RECEIVE_BUFFER and budget.used > budget.limit // 4)

    @abstractmethod
    def _read_pause(self, now: float) -> float:
        """Return the seconds for which the socket must not be read."""

    def _update_read_pause(self, now: float) -> None:
        seconds = 0.0 if self.is_closed else self._read_pause(now)
        self.reads_paused = seconds > 0
        if self.reads_paused:
            self._wake_in(now, seconds)

    def _wake_in(self, now: float, seconds: float) -> None:
        seconds = min(max(seconds, 0.001), POLL_SECONDS)  # uvloop would round less than a millisecond to 0
        if self._timer is not None:
            if self._timer_at <= now + seconds:
                return
            self._timer.cancel()
        self._timer, self._timer_at = self._loop.call_later(seconds, self._wake), now + seconds

    def _wake(self) -> None:
        self._timer = None
        self._last_throttled_at = now = self._loop.time()
        self._update_read_pause(now)
        self._resume()
