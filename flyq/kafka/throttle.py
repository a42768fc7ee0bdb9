"""Enforce rate quotas on a Kafka connection. Its responses are ordered, so it is muted: not read until it may go on.

Release builds compile this module with mypyc; see CONTRIBUTING.md for the rules.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

from flyq.net.throttle import MAX_THROTTLE_SECONDS, ConnectionThrottle
from flyq.protocol.assembler import Frame
from flyq.protocol.budget import ByteBudget
from flyq.protocol.request import Peer
from flyq.security.quotas import BYTES_OUT, OTHER_RATES, READ_RATES, WRITE_RATES, ClientQuota

MAX_REQUEST_THROTTLE_SECONDS = 1.0
"""Kafka's longest throttle time for a request quota. Queued heartbeats are still read in time."""
MAX_FETCH_THROTTLE_SECONDS = 2.0
"""The longest throttle time of a fetch, so that a consumer soon notices a raised quota. If the debt takes longer to
repay, the next fetches get empty responses."""


def max_throttle_time(rates: Sequence[str]) -> float:
    """Return the longest throttle time of a request that `rates` measure."""
    if rates == READ_RATES:
        return MAX_FETCH_THROTTLE_SECONDS
    return MAX_REQUEST_THROTTLE_SECONDS if rates == OTHER_RATES else math.inf


class MutingThrottle(ConnectionThrottle):
    """Delays requests, and never refuses one. `rates` are those that measure the request's API."""

    def __init__(
        self, find_quota: Callable[[Peer], ClientQuota], peer: Peer, budget: ByteBudget, resume: Callable[[], None]
    ) -> None:
        super().__init__(find_quota, peer, budget, resume)
        self._fetch_muted_until = -math.inf
        self._fetch_is_skipped = False

    def must_wait(self, frame: Frame, rates: Sequence[str]) -> bool:
        """Return whether the next frame must wait for a quota."""
        if self.is_closed or not rates:
            return False
        now = self._loop.time()
        if BYTES_OUT in rates:
            self._inherit_debt(now, (BYTES_OUT,))
        self._inherit_debt(now, rates, min(max_throttle_time(rates), MAX_THROTTLE_SECONDS))
        self._update_read_pause(now)
        return self.reads_paused and not self._memory_is_needed(frame)

    def charge_request(self, size: int, rates: Sequence[str]) -> bool:
        """Charge a request as it starts. Return True for a fetch that must get an empty response."""
        now = self._loop.time()
        self._fetch_is_skipped = BYTES_OUT in rates and self._delay(now, (BYTES_OUT,)) > 0
        self._charge_request(now, rates, size)
        self._mute(now, rates)
        return self._fetch_is_skipped

    def charge_response(self, size: int, rates: Sequence[str]) -> None:
        now = self._loop.time()
        if not self._fetch_is_skipped:
            self._charge_response(now, rates, size)
        self._mute(now, rates)

    def _mute(self, now: float, rates: Sequence[str]) -> None:
        if BYTES_OUT in rates:
            self._fetch_muted_until = now + MAX_FETCH_THROTTLE_SECONDS
            # A skipped fetch keeps the connection's turn, however much the client's other connections have read since.
            self._wait_for_debt(now, OTHER_RATES if self._fetch_is_skipped else rates)
        else:
            self._wait_for_debt(now, rates, max_throttle_time(rates))
        self._update_read_pause(now)

    def _read_pause(self, now: float) -> float:
        return max(self._delay(now, WRITE_RATES), min(self._delay(now, (BYTES_OUT,)), self._fetch_muted_until - now))
