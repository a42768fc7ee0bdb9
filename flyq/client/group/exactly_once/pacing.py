"""Decides how much output fits into the next transaction of an exactly-once run. No I/O; durations are arguments.

A transaction takes a fixed time, its *overhead*, plus a time that grows with its size. A smaller transaction helps
against a quota or a narrow link, but not against latency, so the two are measured separately: while transactions are
slow, an occasional *probe* with a single record measures the overhead.
"""

from __future__ import annotations

from flyq.model.limits import KIB

INITIAL_BYTES = 32 * KIB
_MIN_STEP_BYTES = 256 * KIB
_MIN_STEP_SECONDS = 0.05
_MIN_WRITE_SECONDS = 2.5
"""Short enough for a slowed run to stop within the default `close_timeout_ms`."""
_MAX_WRITE_SECONDS = 10.0
_SLOW_TRANSACTIONS_PER_PROBE = 8
_INSTANT_SECONDS = 0.25
"""Until the first probe, a transaction that took no longer than this is taken as the overhead."""
_OVERRUN = 1.25
"""A transaction that takes this many times longer than planned shows that the conditions have changed."""
_DECAY = 0.9
"""An unused budget shrinks by this factor with each transaction, because nothing confirms that it still fits."""


class Pacing:
    """The size and duration of transactions that must end within `timeout` seconds. Sizes are in bytes."""

    def __init__(self, timeout: float) -> None:
        self._timeout = timeout
        # A quota allows a burst of one second's bytes, so an instant transaction can be followed by one that takes
        # `_growth` seconds.
        self._growth = 4 if timeout >= 10 else 2
        self._budget = float(INITIAL_BYTES)
        self._overhead = 0.0
        self._rate = 0.0
        """Bytes per second in the latest transaction that was large enough to show it."""
        self._slow_transactions = 0
        self._probes = False
        self._before_probe: tuple[int, float, float] | None = None
        """The size and duration of the transaction that caused the probe, and the budget if it had been fast."""

    @property
    def budget(self) -> int:
        """The size that recent transactions suggest."""
        return int(self._budget)

    @property
    def max_bytes(self) -> int:
        """The size limit of the next transaction. Its first record may exceed it."""
        return 0 if self._probes else self.budget

    @property
    def step_bytes(self) -> int:
        """How much to write before waiting for acknowledgements, so that a new bottleneck delays only that much."""
        seconds = max(_MIN_STEP_SECONDS, 2 * self._overhead)
        return max(_MIN_STEP_BYTES, int(min(self._rate * seconds, self._budget / 2)))

    @property
    def max_seconds(self) -> float:
        """The age at which a transaction commits instead of taking another step."""
        return self._overhead + self._write_seconds

    @property
    def _write_seconds(self) -> float:
        """The planned duration without the overhead. Half of the spare time is left as a margin."""
        wanted = min(max(_MIN_WRITE_SECONDS, 3 * self._overhead), _MAX_WRITE_SECONDS)
        return min(wanted, max((self._timeout - self._overhead) / 2, self._timeout / 5))

    def committed(self, size: int, seconds: float, *, is_full: bool) -> None:
        """Learn from a committed transaction. `is_full` means that it left output for the next one."""
        if size and self._probes:
            self._overhead, self._slow_transactions, self._probes = seconds, 0, False
            if self._before_probe is not None:  # the new overhead may explain why that transaction was slow
                size, seconds, wanted = self._before_probe
                self._budget = max(self._budget, size / max(self._load(seconds), size / wanted))
                self._measure_rate(size, seconds)
            return
        growth = self._growth if is_full else 2
        kept = self._budget if is_full else max(_DECAY * self._budget, min(self._budget, INITIAL_BYTES))
        self._budget = max(kept, growth * size)
        if not size:
            return
        if not self._overhead and seconds <= _INSTANT_SECONDS:
            self._overhead = seconds
        self._overhead = min(self._overhead, seconds)
        previous_rate = self._rate
        self._measure_rate(size, seconds)
        load = self._load(seconds)
        if load * growth > 1:
            self._before_probe = size, seconds, self._budget
            self._budget = min(self._budget, size / load)
            self._slow_transactions += 1
            has_changed = load > _OVERRUN or self._rate < previous_rate / 2 or not self._overhead
            self._probes = has_changed or self._slow_transactions >= _SLOW_TRANSACTIONS_PER_PROBE

    def _measure_rate(self, size: int, seconds: float) -> None:
        if size >= min(_MIN_STEP_BYTES, self._budget / 8):
            self._rate = size / max(seconds - self._overhead, seconds / 4, 1e-6)

    def _load(self, seconds: float) -> float:
        """Return the fraction of the planned duration that a transaction took, both without the overhead."""
        return (seconds - self._overhead) / self._write_seconds

    def timed_out(self, size: int) -> None:
        """Start again from a small size, because a timeout does not show by how much the transaction was too large."""
        if size:
            self._budget = min(self._budget, INITIAL_BYTES, size / 8)
            self._probes, self._before_probe = True, None
