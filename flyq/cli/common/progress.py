"""A progress line on standard error. It is shown only on a terminal, and never with --no-progress."""

from __future__ import annotations

import sys
from types import TracebackType

from flyq.host.clock import Clock, SystemClock
from flyq.model.units import format_size

_INTERVAL = 0.1


class Progress:
    """Counts records and bytes, and redraws the progress line on a terminal at most ten times a second."""

    def __init__(
        self, label: str, *, enabled: bool = True, total: int | None = None, clock: Clock | None = None
    ) -> None:
        self.records = 0
        self.size = 0
        self._label = label
        self._total = total
        self._clock = clock or SystemClock()
        self.is_shown = enabled and sys.stderr.isatty()
        self._started = self._drawn_at = self._clock.monotonic()

    def __enter__(self) -> Progress:
        self._started = self._clock.monotonic()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self.is_shown:
            self._write("\r\x1b[K")

    @property
    def seconds(self) -> float:
        """Time since the start, never 0."""
        return max(self._clock.monotonic() - self._started, 1e-9)

    def add(self, records: int, size: int) -> None:
        self.records += records
        self.size += size
        if self.is_shown and (now := self._clock.monotonic()) - self._drawn_at >= _INTERVAL:
            self._drawn_at = now
            self._write(f"\r\x1b[K{self._label} {self.line()}")

    def line(self) -> str:
        """Format the totals, such as `1,000 records, 97.7 KiB, 10,000 records/s, 1.0 MB/s`."""
        of_total = f" of {self._total:,}" if self._total else ""
        return f"{self.records:,}{of_total} records, {format_size(self.size)}, {self.rates()}"

    def rates(self) -> str:
        """Format records and megabytes (10^6 bytes) per second."""
        return f"{self.records / self.seconds:,.0f} records/s, {self.size / self.seconds / 1e6:,.1f} MB/s"

    @staticmethod
    def _write(text: str) -> None:
        sys.stderr.write(text)
        sys.stderr.flush()
