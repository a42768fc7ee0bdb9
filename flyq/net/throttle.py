"""Delay a connection that exceeds a rate quota.

As in Kafka, a request is charged when it starts, and its connection is then muted for the throttle time: later requests
are held (queued but not started). Other connections of the same user do not extend that time, so no connection starves,
and a client that waits out its throttle time is not delayed any further. A client's debt is its usage beyond the quota.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from typing import NamedTuple, Protocol

from flyq.host.filesystem import Buffer
from flyq.model.errors import BrokerBusy
from flyq.protocol.assembler import Frame
from flyq.protocol.budget import RECEIVE_BUFFER, ByteBudget
from flyq.protocol.frame import FRAME_SIZE, FrameHeader, Kind
from flyq.protocol.request import Peer
from flyq.security.quotas import RATES, REQUESTS

MAX_HOLD_SECONDS = 10.0
"""The longest that a request is held before it is refused. Clients time out much later, after 30 s."""
BACKLOG_SECONDS = 2.0
"""A request this soon after a held or refused request was probably sent before the client learned of the throttling."""
MAX_REQUEST_THROTTLE_SECONDS = 1.0
"""Kafka's longest throttle time for a request quota."""
_POLL_SECONDS = 1.0
"""The interval at which a muted connection checks for a raised quota or a shortage of memory."""


class ClientQuota(Protocol):
    """The quotas of one client, implemented by `flyq.security.quotas.ClientQuota`. Times are event loop seconds."""

    def wait(self, now: float, pending_bytes: int = 0, rates: Container[str] = RATES) -> float:
        """Return the seconds until the client is back within the rate quotas that `rates` names.

        `pending_bytes` is a number of response bytes to count although they have not been charged yet.
        """
        ...

    def received(self, size: int, now: float, requests: int = 1) -> None:
        """Charge `size` received bytes. Pass `requests=0` if the request itself has already been counted."""
        ...

    def sent(self, size: int, now: float) -> None:
        """Charge a response of `size` bytes."""
        ...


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


class ThrottlePolicy(NamedTuple):
    """How a protocol applies rate quotas.

    Attributes:
        produce: The API key of produce requests, which this module calls writes.
        rates: For each API key, the rate quotas that mute the connection when exceeded. Other APIs are never held.
        refuses_held_requests: If True, a muted connection is still read, because it also carries exempt requests such
            as heartbeats. A held request that expects a response is refused after `MAX_HOLD_SECONDS`, before the client
            times out and resends it. If False, a muted connection is not read and no request is refused.
    """

    produce: int
    rates: Mapping[int, Sequence[str]]
    refuses_held_requests: bool


def bounded_throttle_time(seconds: float, rates: Sequence[str]) -> float:
    """Cap the throttle time if only the request rate applies, so that queued heartbeats are still read in time."""
    return min(seconds, MAX_REQUEST_THROTTLE_SECONDS) if rates == (REQUESTS,) else seconds


class ConnectionThrottle:
    """One connection's quota state.

    Call `must_wait`, `charge_request` and `charge_response` only if quotas are set.

    Attributes:
        reads_paused: The socket must not be read now.
        refused_writes: The number of writes refused since the last accepted one.
    """

    __slots__ = (
        "_budget",
        "_cached_quota",
        "_find_quota",
        "_held_since",
        "_last_held_at",
        "_loop",
        "_muted_until",
        "_peer",
        "_policy",
        "_reads_paused_until",
        "_refuse_next_request",
        "_refuses_writes_until",
        "_resume",
        "_seen_apis",
        "_timer",
        "reads_paused",
        "refused_writes",
    )  # fmt: skip

    def __init__(
        self,
        find_quota: Callable[[Peer], ClientQuota],
        peer: Peer,
        budget: ByteBudget,
        resume: Callable[[], None],
        policy: ThrottlePolicy,
    ) -> None:
        """`find_quota` looks up a peer's quota. `resume` is called when held requests may start again."""
        self._find_quota = find_quota
        self._policy = policy
        self._cached_quota: ClientQuota | None = None
        self._peer = peer
        self._budget = budget
        self._resume = resume
        self._loop = asyncio.get_running_loop()
        self._seen_apis: set[int] = set()
        self._muted_until = self._reads_paused_until = self._refuses_writes_until = -math.inf
        self._held_since = self._last_held_at = -math.inf
        self._refuse_next_request = False
        self._timer: asyncio.TimerHandle | None = None
        self.reads_paused = False
        self.refused_writes = 0

    @property
    def _quota(self) -> ClientQuota:
        if self._cached_quota is None:
            self._cached_quota = self._find_quota(self._peer)
        return self._cached_quota

    def is_backlogged(self, now: float) -> bool:
        """Return whether the connection is throttled, or was so recently that requests may still be queued up."""
        return self._timer is not None or now - self._last_held_at < BACKLOG_SECONDS

    def must_wait(self, frame: Frame, is_unacknowledged: Callable[[Frame], bool]) -> bool:
        """Return whether `frame` must be held. If it is a request and the result is False, call `charge_request` next.

        `is_unacknowledged` tells whether a request expects no response (acks=0). Such a request cannot be refused.
        """
        key, policy, now = frame.header.api_key, self._policy, self._loop.time()
        rates, self._refuse_next_request = policy.rates.get(key), False
        if frame.header.kind != Kind.REQUEST or not rates:
            return False
        # The connection's first request of each API waits for the client's existing debt. Otherwise a client could
        # escape its quota by reconnecting.
        if key not in self._seen_apis:
            self._seen_apis.add(key)
            debt = bounded_throttle_time(self._quota.wait(now, 0, rates), rates)
            self._mute(now, debt if policy.refuses_held_requests else min(debt, MAX_HOLD_SECONDS))
        delay = self._delay(now)
        follows_refused_write = key == policy.produce and now < self._refuses_writes_until
        if delay <= 0 and not follows_refused_write:
            return False
        refusable = policy.refuses_held_requests and not is_unacknowledged(frame)
        if not self.is_backlogged(now):
            self._held_since = now
        self._last_held_at = now
        budget = self._budget
        # A held request occupies request memory. If other clients need that memory, refuse or start the request now.
        contended = budget.is_contended or (frame.cost > RECEIVE_BUFFER and budget.used > budget.limit // 4)
        remaining = self._held_since + MAX_HOLD_SECONDS - now if refusable else math.inf
        if refusable and (contended or follows_refused_write or remaining <= 0):
            self._refuse_next_request = True
            return False
        if contended:
            self._pause_reads(now, math.inf)
        if contended or delay <= 0:
            return False
        if now < self._refuses_writes_until:
            self._refuses_writes_until = now + delay + BACKLOG_SECONDS
        self._wake_in(min(delay, remaining))
        return True

    def charge_request(self, header: FrameHeader) -> None:
        """Charge a request as it starts. Raises `BrokerBusy` if `must_wait` decided to refuse it."""
        now = self._loop.time()
        is_write = header.api_key == self._policy.produce
        if self._refuse_next_request:
            self._refuse_next_request = False
            # The writes pipelined behind a refused write are read and refused too, so that none overtakes its retry.
            if is_write:
                self.refused_writes += 1
                self._refuses_writes_until = now + BACKLOG_SECONDS
                self.reads_paused = False
            elif now >= self._refuses_writes_until:
                self._pause_reads(now, MAX_HOLD_SECONDS)
            raise BrokerBusy(f"quota exceeded; retry in {self._throttle_time(now):.1f} s")
        if is_write:
            self.refused_writes = 0
        self._quota.received(header.size, now)
        self._mute_for_debt(header.api_key, now)

    def charge_response(self, key: int | None, metadata: bytes, payload: Sequence[Buffer]) -> int:
        """Charge a response, and return the throttle time in milliseconds.

        `key` is the API key, or None for an error response.
        """
        now = self._loop.time()
        self._quota.sent(FRAME_SIZE + len(metadata) + sum(map(len, payload)), now)
        if key is not None:
            self._mute_for_debt(key, now)
        return math.ceil(self._throttle_time(now) * 1000)

    def close(self) -> None:
        self.reads_paused = self._refuse_next_request = False
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _delay(self, now: float) -> float:
        """Return the seconds for which the connection stays muted. Raising the quota shortens this time."""
        return min(self._muted_until - now, self._quota.wait(now)) if now < self._muted_until else 0.0

    def _throttle_time(self, now: float) -> float:
        return max(self._delay(now), self._refuses_writes_until - now)

    def _mute_for_debt(self, key: int, now: float) -> None:
        if rates := self._policy.rates.get(key):
            self._mute(now, bounded_throttle_time(self._quota.wait(now, 0, rates), rates))

    def _mute(self, now: float, seconds: float) -> None:
        if seconds > 0:
            self._muted_until = now + max(seconds, self._delay(now))
            if not self._policy.refuses_held_requests:
                self._pause_reads(now, math.inf)

    def _pause_reads(self, now: float, max_seconds: float) -> None:
        self.reads_paused, self._reads_paused_until = True, now + max_seconds
        self._wake_in(min(self._delay(now), max_seconds))

    def _wake_in(self, seconds: float) -> None:
        if self._timer is None:
            self._timer = self._loop.call_later(min(seconds, _POLL_SECONDS), self._wake)

    def _wake(self) -> None:
        self._timer = None
        self._last_held_at = now = self._loop.time()
        if self.reads_paused:
            remaining = min(self._delay(now), self._reads_paused_until - now)
            self.reads_paused = remaining > 0
            if self.reads_paused:
                self._wake_in(remaining)
        self._resume()
