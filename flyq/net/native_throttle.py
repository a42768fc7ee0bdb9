"""Enforce rate quotas on a native connection, which carries a client's reads, writes, commits and heartbeats.

A request that must wait stays in the connection's queue while the socket is still read, and requests that its quota
does not measure overtake it. A throttled request that expects a response is refused after `MAX_THROTTLE_SECONDS`,
before the client times out and resends it.

Release builds compile this module with mypyc; see CONTRIBUTING.md for the rules.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Sequence

from flyq.model.errors import BrokerBusy
from flyq.model.limits import MAX_PIPELINED_REQUESTS
from flyq.net.throttle import BACKLOG_SECONDS, MAX_THROTTLE_SECONDS, POLL_SECONDS, ConnectionThrottle
from flyq.protocol.apis import API_VERSIONS, APIS, AUTHENTICATE, FETCH, GROUP_HEARTBEAT, PRODUCE, SHARE_FETCH
from flyq.protocol.assembler import Frame
from flyq.protocol.budget import ByteBudget
from flyq.protocol.frame import FrameHeader, Kind
from flyq.protocol.request import Peer
from flyq.protocol.throttling import EXEMPT_APIS, WRITE_RATE_APIS, Throttling
from flyq.security.quotas import BYTES_IN, OTHER_RATES, WRITE_RATES, ClientQuota, rates_of

_RATES = {api.key: rates_of(api.request) for api in APIS.values() if api.key not in EXEMPT_APIS}
_IDENTIFYING_APIS = (API_VERSIONS.key, AUTHENTICATE.key)
_READ_AHEAD_SHARE = 6
"""One connection's throttled acks=0 writes may occupy one part in this many of the request memory."""


class NativeThrottle(ConnectionThrottle):
    """Chooses the next request of a native connection.

    Attributes:
        refused_writes: The number of writes refused since the last accepted one.
        is_active: Requests must pass through `take_next` even if no quota is set any more.
    """

    def __init__(
        self, find_quota: Callable[[Peer], ClientQuota], peer: Peer, budget: ByteBudget, resume: Callable[[], None]
    ) -> None:
        super().__init__(find_quota, peer, budget, resume)
        self._throttled_since: dict[int, float] = {}  # by the `id` of each throttled frame
        # The latest period in which throttled requests kept the socket from being read.
        self._blocked_since = self._blocked_until = -math.inf
        self._refuses_writes_until = self._reads_paused_until = -math.inf
        self._pausing_rates: Sequence[str] = ()
        self._refuse_next_request = self._consumes = self.is_active = False
        self.refused_writes = 0

    def take_next(self, queue: deque[Frame], is_acks0_write: Callable[[Frame], bool]) -> Frame | None:
        """Remove and return the first frame that need not wait. If it is a request, call `charge_request` next."""
        now, self._refuse_next_request, self.throttled_frames = self._loop.time(), False, 0
        if self.is_closed:
            first = queue.popleft()
            self._refuse_next_request = self._follows_refused_write(first, now) and not is_acks0_write(first)
            return first
        # A request that was behind throttled ones in the socket may have been sent when reading stopped.
        arrived = self._blocked_since if now < self._blocked_until else now
        throttled_rates: dict[Sequence[str], Frame] = {}  # requests with the same rates stay in order
        for index, frame in enumerate(queue):
            key, is_request = frame.header.api_key, frame.header.kind == Kind.REQUEST
            # A login overtakes nothing, so that a request runs with the identity under which it was sent.
            if index >= MAX_PIPELINED_REQUESTS or (index and is_request and key in _IDENTIFYING_APIS):
                break
            since = self._throttled_since.setdefault(id(frame), arrived)
            if not is_request:
                if WRITE_RATES in throttled_rates and key in (0, PRODUCE.key):  # its echo confirms the writes before it
                    continue
            elif (rates := _RATES.get(key)) and (
                rates in throttled_rates or self._must_wait(frame, now, since, is_acks0_write)
            ):
                throttled_rates.setdefault(rates, frame)
                continue
            del queue[index], self._throttled_since[id(frame)]
            self.is_active = (
                bool(self._throttled_since) or self._refuse_next_request or now < self._refuses_writes_until
            )
            return frame
        else:
            self.throttled_frames = len(queue)
        self._limit_read_ahead(queue, now, throttled_rates.get(WRITE_RATES), is_acks0_write)
        return None

    def _must_wait(self, frame: Frame, now: float, since: float, is_acks0_write: Callable[[Frame], bool]) -> bool:
        rates = _RATES[frame.header.api_key]
        self._inherit_debt(now, rates)
        delay, follows_refused_write = self._delay(now, rates), self._follows_refused_write(frame, now)
        if delay <= 0 and not follows_refused_write:
            return False
        self._last_throttled_at = now
        memory_is_needed = self._memory_is_needed(frame)
        if is_acks0_write(frame):  # it cannot be refused, so it starts early if it cannot stay queued
            if memory_is_needed:
                self._pause_reads(now, rates, math.inf)
            if memory_is_needed or delay <= 0:
                return False
            self._wake_in(now, delay)
            return True
        remaining = since + MAX_THROTTLE_SECONDS - now
        if remaining > 0 and not (memory_is_needed or follows_refused_write):
            self._wake_in(now, min(delay, remaining))
            return True
        self._refuse_next_request = True
        if memory_is_needed and now >= self._refuses_writes_until:  # limit how often a client can be refused
            self._pause_reads(now, rates, POLL_SECONDS)
        return False

    def _limit_read_ahead(
        self, queue: deque[Frame], now: float, first_write: Frame | None, is_acks0_write: Callable[[Frame], bool]
    ) -> None:
        """Decide whether to read on while every queued frame waits."""
        self.is_active = True
        is_full = sum(frame.cost for frame in queue) > self._budget.limit // _READ_AHEAD_SHARE
        # Large writes that expect a response need no such limit, because they are refused when memory is needed.
        if is_full and (first_write is None or is_acks0_write(first_write)):
            self.throttled_frames = 0
        until = now + POLL_SECONDS + BACKLOG_SECONDS
        if not self.throttled_frames:
            if now >= self._blocked_until:
                self._blocked_since = now
            self._blocked_until = until
        # The writes that were pipelined behind a refused one may not have been reached yet.
        if now < self._refuses_writes_until and (first_write is not None or not self.throttled_frames):
            self._refuses_writes_until = until

    def _follows_refused_write(self, frame: Frame, now: float) -> bool:
        return frame.header.api_key == PRODUCE.key and now < self._refuses_writes_until

    def charge_request(self, header: FrameHeader) -> None:
        """Charge a request as it starts. Raises `BrokerBusy` if `take_next` decided to refuse it."""
        now, key = self._loop.time(), header.api_key
        self._consumes |= key in (FETCH.key, SHARE_FETCH.key, GROUP_HEARTBEAT.key)
        if self._refuse_next_request:
            self._refuse_next_request = False
            # The writes pipelined behind a refused write are read and refused too, so that none overtakes its retry.
            if key == PRODUCE.key:
                self.refused_writes += 1
                self._refuses_writes_until = now + BACKLOG_SECONDS
                self._pause_reads(now, (), 0)
            raise BrokerBusy(f"quota exceeded; retry in {self.report(key).api_throttle_ms / 1000:.1f} s")
        if key == PRODUCE.key:
            self.refused_writes = 0
        rates = _RATES.get(key, ())
        # Nothing slows exempt requests, so their debt could grow without limit and stop all the others.
        if key not in EXEMPT_APIS or not self.quota.wait(now, 0, OTHER_RATES):
            self._charge_request(now, rates, header.size)
        self._wait_for_debt(now, rates)

    def charge_response(self, key: int, size: int) -> None:
        now, rates = self._loop.time(), _RATES.get(key, ())
        self._charge_response(now, rates, size)
        self._wait_for_debt(now, rates)

    def report(self, key: int) -> Throttling:
        """Return what a response of the API `key` tells the client."""
        now, rates = self._loop.time(), _RATES.get(key, ())
        refusing = max(0.0, self._refuses_writes_until - now) if key == PRODUCE.key else 0.0
        delay = max(self._delay(now, rates), refusing)
        # `throttle_ms` pauses all requests of a client that ignores `api_throttle_ms`, even after the quota is raised.
        # So they are queued instead, unless it only writes: a queued write occupies memory, and is resent if refused.
        if rates == WRITE_RATES and not self._consumes:
            pause = delay
        else:
            pause = max(min(delay, self._delay(now, OTHER_RATES), POLL_SECONDS), refusing)
        write_rate = self.quota.rate(BYTES_IN, now) if key in WRITE_RATE_APIS else 0
        return Throttling(math.ceil(pause * 1000), math.ceil(delay * 1000), write_rate)

    def close(self) -> None:
        super().close()
        self._refuse_next_request = False

    def _pause_reads(self, now: float, rates: Sequence[str], max_seconds: float) -> None:
        self._pausing_rates, self._reads_paused_until = rates, now + max_seconds
        self._update_read_pause(now)

    def _read_pause(self, now: float) -> float:
        seconds = min(self._delay(now, self._pausing_rates), self._reads_paused_until - now)
        if seconds <= 0:
            self._pausing_rates = ()
        return seconds
