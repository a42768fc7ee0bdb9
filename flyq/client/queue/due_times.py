"""A job's due time, which is a header, and how long retention lets a job wait."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import UTC, datetime, timedelta
from math import ceil, inf
from typing import NamedTuple

from flyq.client.arguments import checked
from flyq.client.handlers.call import name_of
from flyq.client.handlers.control import MAX_DELAY_MS
from flyq.client.records import AnyRecord
from flyq.host.clock import SystemClock
from flyq.model.errors import UsageError
from flyq.model.timestamps import SECONDS_START, seconds_problem
from flyq.model.units import short_seconds
from flyq.records.scalars import plain_datetime

NOT_BEFORE = "flyq-not-before"
wall_ms = SystemClock().wall_ms

_MAX_DIGITS = 18
_MAX_MARGIN_MS = 3_600_000
_STEP_MS = 50
"""Delays are rounded up to this, so that consecutive jobs share an acknowledgement and a run in the broker."""


@checked
def not_before(when: datetime | timedelta | float) -> dict[str, bytes]:
    """Return the headers that delay a job. Unlike `Client.not_before`, this does not check the topic's retention.

    Args:
        when: The due time (local time if naive), or a delay from now as a `timedelta` or in seconds.

    Raises:
        UsageError: The time is out of range, or a number is evidently a Unix time.
    """
    try:
        if not isinstance(when, datetime):
            delay = when if isinstance(when, timedelta) else timedelta(seconds=float(when))
            if delay.total_seconds() > SECONDS_START and not isinstance(when, timedelta):
                raise UsageError(f"{when!r} looks like a Unix time, but a number is a delay; pass a datetime")
            when = datetime.fromtimestamp((wall_ms() + 1) / 1000, UTC) + delay
        return {NOT_BEFORE: b"%d" % max(0, ceil(plain_datetime(when).timestamp() * 1000))}
    except (ValueError, OverflowError, OSError):
        raise UsageError(f"the due time or delay {when!r} is out of range") from None


class Retention(NamedTuple):
    """A topic deletes records at the age of `expiry_ms`."""

    expiry_ms: float = inf

    @property
    def _margin_ms(self) -> float:
        """The time that is left for running a job after its wait."""
        return min(self.expiry_ms / 10, _MAX_MARGIN_MS)

    def remaining_ms(self, timestamp: int, now_ms: int) -> float:
        """Return the time until a record's margin begins."""
        age_ms = now_ms - timestamp if timestamp >= 0 else 0
        return max(0, self.expiry_ms - self._margin_ms - age_ms)

    def longest_wait_ms(self, timestamp: int, now_ms: int) -> float:
        """A record of any age may wait briefly, or the retries of an old backlog would have no backoff."""
        return max(self.remaining_ms(timestamp, now_ms), self._margin_ms / 10)


def too_long(job: str, delay_ms: float, longest_ms: float) -> str:
    wanted, longest = short_seconds(delay_ms / 1000), short_seconds(longest_ms / 1000)
    return f"{job} cannot wait {wanted}, because the topic's retention.ms allows only {longest}; raise retention.ms"


class Wait(NamedTuple):
    """For how long a job goes back to the broker, and why it cannot run at its due time, if it cannot."""

    delay_ms: int = 0
    problem: str = ""


def wait_of(record: AnyRecord, retentions: Mapping[str, Retention], now_ms: int) -> Wait:
    """Decide how long a job waits. With a problem and no delay, it must fail instead of running early.

    A job that is due after its retention first waits for as long as it can, because the retention may yet be raised.
    """
    text: bytes | None = None
    for name, value in record.headers:
        if name == NOT_BEFORE:
            text = value
    if not text:
        return Wait()
    if not text.isdigit() or len(text) > _MAX_DIGITS or seconds_problem(int(text)) is not None:
        return Wait(0, f"the {NOT_BEFORE} header of {name_of(record)} is not milliseconds since 1970; send it again")
    if (delay_ms := int(text) - now_ms) <= 0:
        return Wait()
    retention = retentions.get(record.topic, Retention())
    problem = ""
    if delay_ms > retention.longest_wait_ms(record.timestamp, now_ms):
        remaining_ms = int(retention.remaining_ms(record.timestamp, now_ms))
        problem = too_long(name_of(record), delay_ms, remaining_ms)
        delay_ms = remaining_ms
    return Wait(min(ceil(delay_ms / _STEP_MS) * _STEP_MS, MAX_DELAY_MS), problem)
