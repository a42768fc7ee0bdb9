"""Decide what time it is for credentials, if any one clock may be wrong. No I/O.

Credentials follow the median of the brokers' clocks. A time is *confirmed* if two clocks agree on it, and the
requesting client's counts as one. Where clocks disagree and none is confirmed, a change that could extend or remove a
credential is limited, refused or left out.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from typing import NamedTuple

from flyq.model.errors import InvalidRequest
from flyq.model.units import short_seconds

CLOCK_TOLERANCE_MS = 60_000
"""Two clocks agree if they differ by at most this much. It includes the time that a request takes to arrive."""


def median_bounds(others: Collection[float]) -> tuple[float, float]:
    """Return the range to which a value must be clamped to be a median of itself and `others`."""
    if len(others) < 2:
        return -math.inf, math.inf
    ordered, outliers = sorted(others), len(others) // 2 - 1
    return ordered[outliers], ordered[-1 - outliers]


class Clocks(NamedTuple):
    """What the clocks showed when a broker handled a request.

    Attributes:
        now_ms: The cluster's time.
        brokers_ms: The clock of each broker that is known, including this one's.
        client_ms: The client's clock. Kafka clients do not send it.
        steady_ms: What this broker's clock would show if it had not been set since the broker started.
    """

    now_ms: int
    brokers_ms: tuple[int, ...]
    client_ms: int | None
    steady_ms: int

    @property
    def _readings(self) -> tuple[int, ...]:
        return self.brokers_ms if self.client_ms is None else (*self.brokers_ms, self.client_ms)

    @property
    def is_confirmed(self) -> bool:
        """Whether two clocks agree with `now_ms`."""
        return sum(map(self._agrees, self._readings)) >= 2

    def _agrees(self, reading_ms: int) -> bool:
        return abs(reading_ms - self.now_ms) <= CLOCK_TOLERANCE_MS

    @property
    def _possible_ms(self) -> tuple[int, ...]:
        """The times that may be right. A client cannot confirm a clock that was set, because it may share it."""
        times = (self.now_ms,) if self.is_confirmed else self._readings
        if self._agrees(self.steady_ms) or sum(map(self._agrees, self.brokers_ms)) >= 2:
            return times
        return (*times, self.steady_ms)

    @property
    def earliest_ms(self) -> int:
        """A time that has certainly come. A credential may be removed only if it has expired by this time."""
        return min(self._possible_ms)

    @property
    def latest_ms(self) -> int:
        """A time that no credential issued so far is dated after.

        The client's clock counts even if it is wrong, because that machine may have issued certificates.
        """
        return max(*self._possible_ms, self.client_ms or 0)

    def start_of_lifetime(self, lifetime_ms: int, *, may_end_early: bool = False) -> int:
        """Return the time from which a lifetime counts. Raises `InvalidRequest` if the clocks leave that open.

        Of conflicting clocks, the earliest counts, provided that half of the lifetime remains by the latest.
        `may_end_early` is for a new credential, on which nothing depends yet: the cluster's time is then also used
        if all other clocks are ahead of it.
        """
        readings = self._readings
        if self.is_confirmed or len(readings) == 1 or (may_end_early and self.now_ms <= min(readings)):
            return self.now_ms
        if max(readings) - min(readings) <= lifetime_ms / 2:
            return min(readings)
        other_ms = max(readings, key=lambda reading: abs(reading - self.now_ms))
        raise InvalidRequest(
            f"the broker's clock is {short_seconds(abs(other_ms - self.now_ms) / 1000)} "
            f"{'ahead of' if self.now_ms > other_ms else 'behind'} "
            f"{'this client' if other_ms == self.client_ms else 'another broker'}'s, so the credential would not end "
            "at the intended time; correct the wrong clock and try again"
        )
