"""Retry delays for requests, and the retry policy for record handlers."""

from __future__ import annotations

from datetime import timedelta
from math import inf
from random import Random

import msgspec

from flyq.client.arguments import wrong_type
from flyq.model.errors import ConfigError, UsageError
from flyq.model.units import parse_duration_ms


class Backoff:
    """Exponential backoff from `base` to `maximum` seconds, with 20% jitter to spread out the retries of clients."""

    __slots__ = ("_base", "_maximum", "_random")

    def __init__(self, base: float, maximum: float, random: Random) -> None:
        self._base = base
        self._maximum = max(base, maximum)
        self._random = random

    def delay(self, attempt: int) -> float:
        """Seconds to wait after failed attempt number `attempt` (from 1)."""
        doubled = self._base * 2.0 ** min(max(attempt - 1, 0), 30)
        return min(doubled, self._maximum) * (0.8 + 0.4 * self._random.random())


class RetryDecision(Exception):
    """Base class of the exceptions with which application code decides about another attempt."""

    def _retry_seconds(self) -> float | None:
        """Return the delay before that attempt, or None for no attempt."""
        return None


class Retry(msgspec.Struct, frozen=True):
    """The retry policy of `Consumer.run` and `Worker.run`.

    Args:
        attempts: The total number of attempts; 1 disables retries.
        backoff: The initial and maximum delay, as `"1s..1m"` or a pair of `timedelta`, or one fixed delay. The delay
            doubles after each attempt and has 20% jitter.
        on: The exception types to retry. Any other exception fails the record immediately.
        max_outage: For how long a record waits in an outage, which `outage_on` or its deserializer reports, as `"10m"`
            or a `timedelta`. The record then fails, even if it is valid. None is no limit, and `"0s"` is no wait.
        outage_on: The exception types which mean that a service, such as the handler's database, is unavailable. A
            call that raises one, or an exception `from` one, uses no attempt. It is repeated after the backoff.

    Raises:
        UsageError: An argument is invalid.
    """

    attempts: int = 5
    backoff: str | timedelta | tuple[timedelta, timedelta] = "1s..1m"
    on: tuple[type[Exception], ...] = (Exception,)
    max_outage: str | timedelta | None = None
    outage_on: tuple[type[Exception], ...] = ()

    def __post_init__(self) -> None:
        if type(self.attempts) is not int or self.attempts < 1:
            raise UsageError(f"attempts must be a positive integer, not {self.attempts!r}")
        self._check_classes("on", default=(Exception,))
        self._check_classes("outage_on", default=())
        for kind in self.outage_on if isinstance(self.outage_on, tuple) else (self.outage_on,):
            if not (isinstance(kind, type) and issubclass(kind, Exception)):
                raise UsageError(f"outage_on must be a tuple of subclasses of Exception, but has {kind!r}")
        self.bounds()  # validates `backoff`
        if self._outage_seconds < 0:
            raise UsageError(f"max_outage must not be negative, not {self.max_outage!r}")

    def _check_classes(self, field: str, default: tuple[type[Exception], ...]) -> None:
        classes = getattr(self, field)
        if isinstance(classes, list | set | frozenset | None):
            classes = default if classes is None else tuple(classes)
            msgspec.structs.force_setattr(self, field, classes)
        try:
            isinstance(None, classes)  # raises TypeError unless they are classes
        except TypeError:
            raise wrong_type(field, "a tuple of exception classes", classes) from None

    @property
    def _outage_seconds(self) -> float:
        limit: object = self.max_outage
        match limit:
            case None:
                return inf
            case timedelta():
                return limit.total_seconds()
            case str():
                try:
                    return parse_duration_ms(limit) / 1000
                except ConfigError as error:
                    raise UsageError(f"max_outage: {error.message}") from None
        raise wrong_type("max_outage", "a string such as '10m', a timedelta or None", limit)

    def bounds(self) -> tuple[float, float]:
        """Return the initial and maximum delay in seconds.

        Raises:
            UsageError: `backoff` is invalid.
        """
        first, longest = _delays(self.backoff)
        if first < 0:
            raise UsageError(f"backoff must not be negative, not {self.backoff!r}")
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


def _delays(backoff: object) -> tuple[float, float]:
    match backoff:
        case timedelta():
            return backoff.total_seconds(), backoff.total_seconds()
        case str():
            low, dots, high = backoff.partition("..")
            try:
                return parse_duration_ms(low) / 1000, parse_duration_ms(high if dots else low) / 1000
            except ConfigError as error:
                raise UsageError(f"backoff must have the form '1s..1m': {error.message}") from None
        case (timedelta() as first, timedelta() as longest):
            return first.total_seconds(), longest.total_seconds()
    raise wrong_type("backoff", "a string such as '1s' or '1s..1m', a timedelta or a pair of timedeltas", backoff)
