"""Logs the departures of group members, and remembers the recent ones in bounded memory."""

from __future__ import annotations

import logging

from flyq.groups.recent import Recent
from flyq.model.messages.departures import Departure
from flyq.model.names import group_text
from flyq.model.reports.departures import reason_text
from flyq.model.token_bucket import TokenBucket

_log = logging.getLogger("flyq.broker")

MAX_PER_GROUP = 20
MAX_GROUPS = 1_000
KEPT_SECONDS = 86_400.0
"""How long a group's history is kept after its latest departure."""
LOG_BURST = 100
_LOG_LINES_PER_SECOND = 5
_SUMMARY_SECONDS = 10.0


class DepartureHistory:
    """The departures that this broker has seen as a coordinator. `now` is monotonic time."""

    def __init__(self, now: float) -> None:
        self._groups: Recent[bytes, tuple[Departure, ...]] = Recent(KEPT_SECONDS, MAX_GROUPS)
        self._log_lines = TokenBucket(_LOG_LINES_PER_SECOND, LOG_BURST, now)
        self._not_logged = 0
        self._summary_due = now

    def of(self, group: bytes) -> list[Departure]:
        """Return a group's departures, newest first."""
        return list(self._groups.get(group) or ())

    def add(self, group: bytes, departure: Departure, now: float) -> None:
        self._groups.put(group, (departure, *self.of(group))[:MAX_PER_GROUP], now)
        if not self._log_lines.has(1, now):
            self._not_logged += 1
            return
        self._log_lines.take(1, now)
        _log.info(
            "group %s: departure of client %r at %s: %s",
            group_text(group),
            departure.client_id,
            departure.host,
            reason_text(departure),
            extra={"fields": {"event": "member_departed"}},
        )

    def tick(self, now: float) -> None:
        self._groups.expire(now)
        if self._not_logged and now >= self._summary_due:
            _log.info("%d more departures of group members were not logged", self._not_logged)
            self._not_logged, self._summary_due = 0, now + _SUMMARY_SECONDS
