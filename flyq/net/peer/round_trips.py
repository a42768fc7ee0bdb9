"""Measure one connection's round trips with pings, without I/O (B7). Times are in seconds.

A ping's body is `sent:u64`, and its pong's is `sent:u64 busy:u64`, in microseconds. `busy` is the total time for which
the responder's timer was late or it was handling this connection's messages. Any other ping, such as an offer
of the control channel, gets an empty pong.

Release builds compile this module with mypyc; see CONTRIBUTING.md for the rules.
"""

from __future__ import annotations

import struct
from collections import deque
from math import inf
from typing import Final, NamedTuple

from flyq.host.filesystem import Buffer

WINDOW_SAMPLES: Final = 20
"""Five seconds of pings. A pause or a burst delays only some of them, but a slow network delays all."""
SLOW_SECONDS: Final = 0.3
BUSY_SHARE: Final = 0.2
"""While either broker is busy for this share of the time, long round trips are not attributed to the network."""

_PING: Final = struct.Struct(">Q")
_PONG: Final = struct.Struct(">QQ")
_MICROSECONDS: Final = 1_000_000


class LinkState(NamedTuple):
    """The measurements of the connection to one peer. The defaults describe a disconnected peer."""

    ping_age: float = inf
    """The age of the newest ping that has a response. It grows if either direction fails."""
    silent: float = inf
    """The time since anything was received."""
    round_trip: float | None = None
    """The shortest recent round trip, if any was measured."""
    slow: bool = False

    @property
    def connected(self) -> bool:
        """Whether a connection is open. It may have stalled."""
        return self.silent < inf


class _Sample(NamedTuple):
    received_at: float
    round_trip: float
    own_busy: float
    peer_busy: float


class RoundTrips:
    """One end of a connection that opened at `now`. The caller adds to `busy_seconds`."""

    def __init__(self, now: float) -> None:
        self.busy_seconds = 0.0
        self._opened_at = self._confirmed_at = now
        self._samples: deque[_Sample] = deque(maxlen=WINDOW_SAMPLES)
        self._round_trip: float | None = None
        self._slow = False

    def ping(self, now: float) -> bytes:
        """Return the body of a ping."""
        return _PING.pack(int((now - self._opened_at) * _MICROSECONDS))

    def pong(self, ping: Buffer) -> bytes:
        """Return the body of the response to a ping."""
        if len(ping) != _PING.size:
            return b""
        return _PONG.pack(*_PING.unpack(ping), int(self.busy_seconds * _MICROSECONDS))

    def record_pong(self, pong: Buffer, now: float) -> None:
        """Record a response. One without times confirms the connection, but is no sample of its round trip."""
        if len(pong) != _PONG.size:
            self._confirmed_at = now
            return
        sent, peer_busy = _PONG.unpack(pong)
        self._confirmed_at = min(self._opened_at + sent / _MICROSECONDS, now)
        self._samples.append(_Sample(now, now - self._confirmed_at, self.busy_seconds, peer_busy / _MICROSECONDS))
        self._round_trip = min(sample.round_trip for sample in self._samples)
        is_long = len(self._samples) == WINDOW_SAMPLES and self._round_trip >= SLOW_SECONDS
        # Later load does not clear the verdict, or it would come and go.
        self._slow = is_long and (self._slow or self._had_spare_time())

    def state(self, received_at: float, now: float) -> LinkState:
        """Return the measurements. `received_at` is when the last bytes arrived."""
        return LinkState(now - self._confirmed_at, now - received_at, self._round_trip, self._slow)

    def _had_spare_time(self) -> bool:
        first, last = self._samples[WINDOW_SAMPLES // 2], self._samples[-1]
        busy, seconds = (
            max(last.own_busy - first.own_busy, last.peer_busy - first.peer_busy),
            last.received_at - first.received_at,
        )
        # Responses that arrive in one burst say nothing about the time before it.
        return seconds >= SLOW_SECONDS and busy < BUSY_SHARE * seconds
