"""Retry delays for requests, and the retry policy for record handlers."""

from __future__ import annotations

from random import Random

import msgspec

from flyq.model.errors import ConfigError, UsageError
from flyq.model.units import parse_duration_ms


class Backoff:
    """Doubling from `base` to `top` seconds, each time 20 % up or down at random, so that clients that failed
    together do not come back together. The random source is given."""

    __slots__ = ("_base", "_random", "_top")

    def __init__(self, base: float, top: float, random: Random) -> None:
        self._base = base
        self._top = max(base, top)
        self._random = random

    def delay(self, attempt: int) -> float:
        """Seconds to wait after failed attempt number `attempt` (from 1)."""
        doubled = self._base * 2.0 ** min(max(attempt - 1, 0), 30)
        return min(doubled, self._top) * (0.8 + 0.4 * self._random.random())


class Retry(msgspec.Struct, frozen=True):
    """The retry policy of `Consumer.run`.

    Args:
        attempts: The total number of attempts; 1 disables retries.
        backoff: The initial and maximum delay, such as `"1s..1m"`, or one fixed delay. The delay doubles after each
            attempt and has 20% jitter.
        on: The exception types to retry. Any other exception fails the record immediately.

    Raises:
        UsageError: `attempts` or `backoff` is invalid.
    """

    attempts: int = 5
    backoff: str = "1s..1m"
    on: tuple[type[Exception], ...] = (Exception,)

    def __post_init__(self) -> None:
        if type(self.attempts) is not int or self.attempts < 1:
            raise UsageError(f"attempts must be a positive integer, not {self.attempts!r}")
        self.bounds()

    def bounds(self) -> tuple[float, float]:
        """Return the initial and maximum delay in seconds.

        Raises:
            UsageError: `backoff` is invalid.
        """
        low, dots, high = self.backoff.partition("..")
        try:
            first = parse_duration_ms(low) / 1000
            longest = parse_duration_ms(high) / 1000 if dots else first
        except ConfigError as error:
            raise UsageError(f"backoff must have the form '1s..1m': {error.message}") from None
        if longest < first:
            raise UsageError(f"backoff must give the shorter delay first, not {self.backoff!r}")
        return first, longest

    def may_follow(self, attempt: int, error: Exception) -> bool:
        """Return whether to retry.

        Args:
            attempt: The number of the failed attempt, from 1.
            error: The exception that it raised.
        """
        return attempt < self.attempts and isinstance(error, self.on)

    def pause(self, attempt: int, random: Random) -> float:
        """Return the delay before the next attempt, in seconds.

        Args:
            attempt: The number of the failed attempt, from 1.
            random: The source of jitter.
        """
        first, longest = self.bounds()
        return min(longest, first * 2.0 ** min(attempt - 1, 60)) * random.uniform(0.8, 1.2)
