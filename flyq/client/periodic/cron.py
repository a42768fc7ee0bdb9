"""The ticks of cron rules, as in Debian's cron."""

from __future__ import annotations

import re
from collections.abc import Iterator
from datetime import datetime, timedelta
from zoneinfo import ZoneInfo

from flyq.model.errors import UsageError

_SHORTCUTS = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}
_RANGE_TO_SUNDAY = re.compile(r"\b(MON|TUE|WED|THU|FRI|SAT|[1-6])-SUN\b", re.IGNORECASE)


def cron_tick_after(rule: str, zone: str, after_ms: int) -> int:
    """Return the rule's first tick after a time. Raises `UsageError`."""
    from cronsim import CronSim, CronSimError

    try:
        start = datetime.fromtimestamp(after_ms // 1000, ZoneInfo(zone))
    except (KeyError, ValueError, OSError):
        raise UsageError(f"unknown time zone {zone!r}; if it is correct, install tzdata") from None
    fields = _RANGE_TO_SUNDAY.sub(r"\1-7", _SHORTCUTS.get(rule.lower(), rule)).split()
    # Cron libraries disagree on whether a sixth field is the second or the year, and on its position.
    if len(fields) != 5:
        raise UsageError(
            f"cron needs five fields (minute, hour, day, month, weekday) or one of {', '.join(_SHORTCUTS)}, "
            f"not {rule!r}"
        )
    try:
        if fields[0].startswith("*") or fields[1].startswith("*"):
            ticks = _matching_times(" ".join(fields), start)
        else:
            ticks = (tick.timestamp() for tick in CronSim(" ".join(fields), start))
        # In a repeated hour, the first may have passed.
        return next(int(tick) * 1000 for tick in ticks if int(tick) * 1000 > after_ms)
    except (CronSimError, StopIteration) as error:
        raise UsageError(f"invalid cron rule {rule!r}: {str(error) or 'it never matches'}") from None


def _matching_times(rule: str, start: datetime) -> Iterator[float]:
    """Yield the times at which the zone's clocks match the rule. The first that follows `start` is the earliest.

    Given a zone, cronsim assumes that clocks change by whole hours, and never at midnight.
    """
    from cronsim import CronSim

    day, local = timedelta(days=1), start.replace(tzinfo=None)
    repeated = timedelta(seconds=max(0, (start + day).timestamp() - start.timestamp() - day.total_seconds()))
    times: list[float] = []
    for tick in CronSim(rule, local - repeated):
        for fold in (0, 1):
            seconds = tick.replace(tzinfo=start.tzinfo, fold=fold).timestamp()
            if datetime.fromtimestamp(seconds, start.tzinfo).replace(tzinfo=None) == tick:  # it is not skipped
                times.append(seconds)
        if tick > local:
            yield from sorted(times)
            times.clear()
