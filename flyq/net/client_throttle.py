"""What a broker has told a client's connection about its quotas. No I/O; times are event loop seconds."""

from __future__ import annotations

from flyq.model.limits import MIB
from flyq.protocol.throttling import WRITE_RATE_APIS, Throttling

PROBE_SECONDS = 1.0
"""How often a throttled client asks whether its quota was raised."""
_MAX_OUTSTANDING_BYTES = 2 * MIB
_MAX_OUTSTANDING_WRITES = 64


class ClientThrottle:
    """The quota state of one connection.

    Attributes:
        until: For each throttled API key, the time before which no request should be sent.
        write_rate: The write quota in bytes per second, or 0 if there is none.
        sent: The number and the total size of the acks=0 writes sent under a write quota.
        confirmed: The latest value of `sent` that the broker has confirmed.
    """

    __slots__ = ("_probed", "confirmed", "sent", "until", "write_rate")

    def __init__(self) -> None:
        self.until: dict[int, float] = {}
        self.write_rate = 0
        self.sent = self.confirmed = 0, 0
        self._probed: set[int] = set()

    def on_response(self, key: int, throttling: Throttling, now: float) -> None:
        if throttling.api_throttle_ms:
            self.until[key] = now + throttling.api_throttle_ms / 1000
        else:
            self.until.pop(key, None)
        if key in WRITE_RATE_APIS:
            self.write_rate = throttling.write_rate

    def start_probes(self, now: float) -> list[int]:
        """Return the API keys to ask about. Each has at most one probe in flight."""
        self.until = {key: until for key, until in self.until.items() if until > now}
        keys = [key for key in self.until if key not in self._probed]
        self._probed.update(keys)
        return keys

    def on_probe_response(self, key: int, throttling: Throttling, now: float) -> None:
        """A probe only shortens a wait, or other requests could keep extending it."""
        self._probed.discard(key)
        if key in self.until:
            self.until[key] = min(self.until[key], now + throttling.api_throttle_ms / 1000)
        if key in WRITE_RATE_APIS:
            self.write_rate = throttling.write_rate

    def on_acks0_write(self, size: int) -> None:
        self.sent = self.sent[0] + 1, self.sent[1] + size

    @property
    def needs_confirmation(self) -> bool:
        """Whether further acks=0 writes could exceed what the broker queues, and so block the requests behind them."""
        writes, size = self.sent[0] - self.confirmed[0], self.sent[1] - self.confirmed[1]
        # A high quota gets a larger window, so that the round trips do not limit the client.
        return writes > _MAX_OUTSTANDING_WRITES or size > max(_MAX_OUTSTANDING_BYTES, self.write_rate)
