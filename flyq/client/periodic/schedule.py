"""A periodic job's declaration, and the times of its ticks."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import timedelta
from typing import final
from zoneinfo import ZoneInfo

from flyq.client.arguments import checked, to_seconds, wrong_type
from flyq.client.periodic.cron import cron_tick_after
from flyq.host.clock import SystemClock
from flyq.model.errors import ConfigError, FlyqError, UsageError
from flyq.model.names import SCHEDULES_PREFIX, check_changeable, check_topic_name
from flyq.model.units import parse_duration_ms
from flyq.records.builder import record_size
from flyq.records.message import HeadersLike, copy_headers

SCHEDULE_HEADER, TICK_HEADER = "flyq-schedule", "flyq-tick"
STATE_PREFIX = SCHEDULES_PREFIX
"""With the jobs' topic appended, this names the state's topic, the electing group and the transactional id."""

_MAX_NAME = 255
_MAX_INTERVAL_SECONDS = 366 * 86_400


def _interval_seconds(every: str) -> float:
    try:
        return parse_duration_ms(every, could_mean_months=True) / 1000
    except ConfigError as error:
        raise UsageError(f"every: {error.message}") from None


@final
class Schedule:
    """A job that is sent at every tick of an interval or a cron rule. Pass it to `Client.worker`.

    Args:
        name: Identifies the schedule among those of its topic, also across deploys.
        topic: The topic that receives the jobs.
        value: Each job's value. A `str` is sent as UTF-8.
        every: The interval, as seconds, a `timedelta` or text such as `"5m"`. The ticks are its multiples since 1970.
        cron: A rule of five fields instead, such as `"30 2 * * MON-FRI"`, or a shortcut such as `"@daily"`.
        zone: The time zone of `cron`, such as `"Europe/Berlin"` or `"UTC"`.
        key: Each job's key.
        headers: Each job's headers, to which `flyq-schedule` and `flyq-tick` are added.

    Raises:
        UsageError: An argument is invalid.
    """

    @checked
    def __init__(
        self,
        name: str,
        topic: str,
        value: bytes | str = b"",
        *,
        every: float | timedelta | str | None = None,
        cron: str | None = None,
        zone: str | ZoneInfo | None = None,
        key: bytes | str | None = None,
        headers: HeadersLike | None = None,
    ) -> None:
        # Only built-in types are kept, because the parent of `--isolate` must not import the application's enums.
        self.name, self.topic = str.__str__(name), str.__str__(topic)
        self._cron = " ".join((cron or "").split())
        self._zone = str.__str__(zone) if isinstance(zone, str) else str(zone or "")
        try:
            if not (0 < len(name) <= _MAX_NAME and name.isprintable()):
                raise UsageError(f"a name must have 1 to {_MAX_NAME} printable characters")
            check_changeable(check_topic_name(self.topic))
            check_topic_name(STATE_PREFIX + self.topic)
            self.key, self.value = (data.encode() if isinstance(data, str) else data for data in (key, value))
            self.headers = [(str.__str__(header), data) for header, data in copy_headers(headers or ())]
            record_size(self.key, self.value, self.headers)
            if (every is None) == (cron is None) or (cron is None) == bool(zone):
                raise UsageError('specify either every, or cron with a zone such as "UTC"')
            seconds = _interval_seconds(every) if isinstance(every, str) else float(to_seconds(every or 0))
            if cron is None and not 1 <= seconds <= _MAX_INTERVAL_SECONDS:
                raise UsageError(f"every must be from 1 second to 366 days, not {every!r}")
            self._every_ms = round(seconds * 1000)
            self._tick_after(SystemClock().wall_ms())
        except (FlyqError, TypeError, ValueError) as error:
            raise UsageError(f"schedule {self.name[:_MAX_NAME]!r}: {error}") from None

    @property
    def rule(self) -> str:
        """The interval, or the cron rule with its zone, as text."""
        return f"every {self._every_ms / 1000:.12g}s" if self._every_ms else f"{self._cron} {self._zone}"

    def _tick_after(self, after_ms: int) -> int:
        if self._every_ms:
            return (after_ms // self._every_ms + 1) * self._every_ms
        return cron_tick_after(self._cron, self._zone, after_ms)


def by_topic(schedules: Iterable[Schedule]) -> dict[str, dict[str, Schedule]]:
    """Index schedules by topic and name. Raises `UsageError`."""
    topics: dict[str, dict[str, Schedule]] = {}
    for schedule in schedules:
        if type(schedule) is not Schedule:
            raise wrong_type("each schedule", "a flyq.Schedule", schedule)
        if topics.setdefault(schedule.topic, {}).setdefault(schedule.name, schedule) is not schedule:
            raise UsageError(f"topic {schedule.topic!r} has two schedules named {schedule.name!r}")
    return topics
