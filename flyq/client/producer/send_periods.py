"""Which origins may have sent a failed record. Records do not carry their origin, so this goes by time.

Any thread may call the methods. There is no lock, because a signal handler may send or flush.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from enum import IntEnum
from weakref import ref

from flyq.client.producer.failures import Failure
from flyq.client.producer.origins import Origin

_MIN_PERIODS_TO_MERGE = 100


class Relation(IntEnum):
    """How a flush is related to an origin. A failure that one has raised is still raised to a closer one."""

    SENDING_CHILD = 0
    FLUSHING_CHILD = 1
    SAME = 2


class SendPeriod:
    """The failures that may be one origin's: those after its first send, until a flush has waited for its last.

    Attributes:
        raised: For each `Relation`, the sequence up to which failures were raised, or preceded the first send.
        until: The sequence of the last failure in the period, once a flush has ended it.
        flushes: The number of flushes that had begun before the last send.
    """

    __slots__ = ("flushes", "is_detached", "key", "raised", "until")

    def __init__(self, key: ref[Origin] | bool, since: int, is_detached: bool) -> None:
        self.key = key
        self.raised = [since, since, since]
        self.until = math.inf
        self.flushes = 0
        self.is_detached = is_detached

    def awaits(self, failure: Failure, relation: Relation = Relation.SENDING_CHILD) -> bool:
        """Whether the failure is in this period, and no flush that is at least so closely related has raised it."""
        return failure.sequence > self.raised[relation] and failure.first_sequence <= self.until

    def include(self, other: SendPeriod) -> None:
        """Extend this period over that of an ended origin. Comparisons are faster than `min` and `max`."""
        if (since := other.raised[0]) < self.raised[0]:
            self.raised = [since, since, since]
        if other.flushes > self.flushes:
            self.flushes = other.flushes
        if other.until > self.until:
            self.until = other.until


class SendPeriods:
    """One producer's periods. Those of ended origins are merged into two, with `is_detached` as the key."""

    def __init__(self) -> None:
        self.flushes = 0
        self._periods: dict[ref[Origin] | bool, SendPeriod] = {}
        self._merge_at = _MIN_PERIODS_TO_MERGE

    def extend(self, origin: Origin, latest: int) -> SendPeriod:
        """Note a send. `latest` is the sequence of the latest failure."""
        if (period := self._periods.get(origin.key)) is None:
            if len(self._periods) >= self._merge_at:
                self._merge_ended()
            period = SendPeriod(origin.key, latest, origin.is_detached)
        self.renew(period)
        return period

    def renew(self, period: SendPeriod) -> None:
        period.flushes = self.flushes
        period.until = math.inf
        self._periods[period.key] = period

    def end(self, flush: int, latest_unread: int) -> None:
        """End the periods whose sends the flush with this number has waited for. Drop those without a failure."""
        for period in self._periods.copy().values():
            if period.flushes < flush and period.until == math.inf:
                period.until = latest_unread
                self._drop_if_done(period)
                if period.flushes >= flush:  # its thread has sent meanwhile
                    self.renew(period)

    def take(self, origin: Origin, relation: Relation, unread: Sequence[Failure]) -> list[Failure]:
        """Return the failures that a flush must raise because of its relation to `origin`, and count them as raised."""
        if (period := self._periods.get(origin.key)) is None:
            return []
        failures = [failure for failure in unread if period.awaits(failure, relation)]
        for level in range(relation + 1):
            period.raised[level] = max(period.raised[level], unread[-1].sequence)
        if relation is Relation.SAME:
            self._drop_if_done(period)
        return failures

    def awaiting(self, failure: Failure) -> list[SendPeriod]:
        """Return the periods that may have the failed record, and for which no flush has raised it."""
        return [period for period in self._periods.copy().values() if period.awaits(failure)]

    def _drop_if_done(self, period: SendPeriod) -> None:
        if period.raised[Relation.SAME] >= period.until:
            self._periods.pop(period.key, None)

    def _merge_ended(self) -> None:
        periods = self._periods
        for key in [key for key in list(periods) if key is not True and key is not False and key() is None]:
            if (period := periods.get(key)) is not None and (since := period.raised[0]) < period.until:
                if (merged := periods.get(period.is_detached)) is None:
                    merged = SendPeriod(period.is_detached, since, period.is_detached)
                    merged.until = period.until
                merged.include(period)
                periods[merged.key] = merged
            periods.pop(key, None)
        self._merge_at = _MIN_PERIODS_TO_MERGE + 2 * len(self._periods)
