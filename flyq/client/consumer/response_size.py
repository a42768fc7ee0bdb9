"""Limits the size of fetch responses to what a quota or a slow link delivers in time. No I/O."""

from __future__ import annotations

from flyq.model.limits import KIB

INITIAL_BYTES = 256 * KIB
_MIN_BYTES = 16 * KIB
_GROWTH = 4


class ResponseSize:
    """Keeps a response from occupying its connection, which other requests share, for longer than `max_seconds`.

    A broker returns at least one batch, whatever `limit` is.
    """

    def __init__(self, max_seconds: float) -> None:
        self.max_seconds = max_seconds
        self.limit = INITIAL_BYTES
        self.is_slow = False
        """Whether the latest response took a large part of `max_seconds`."""
        self._latency = 0.0
        """The part of a response's duration that a smaller size would not avoid."""

    def received(self, size: int, seconds: float) -> None:
        """Learn from a response with records. `seconds` includes its throttle time, but no wait for records."""
        if self.limit == _MIN_BYTES and size <= 2 * _MIN_BYTES:
            self._latency, self.limit = seconds, 2 * _MIN_BYTES
            return
        self._latency = min(self._latency, seconds)
        load = (seconds - self._latency) / max(self.max_seconds, self._latency)
        self.is_slow = load > 1 / _GROWTH
        if load > 1:
            self.limit = max(_MIN_BYTES, min(self.limit, int(size / load)))
        else:
            self.limit = max(self.limit, int(size / max(load, 1 / _GROWTH)))

    def timed_out(self) -> None:
        self.limit = max(_MIN_BYTES, min(self.limit // _GROWTH, INITIAL_BYTES))
