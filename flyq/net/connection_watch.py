"""Reports who holds a broker's connections when few are left. At the limit, only the log can be read."""

from __future__ import annotations

import logging
import math
from collections import Counter
from collections.abc import Collection

from flyq.net.admission import ConnectionLimit
from flyq.net.client_activity import KEPT_SECONDS, ClientActivity

_log = logging.getLogger("flyq.net")

NEAR_FRACTION = 0.8
_NEAR_LOG_SECONDS = 600.0
_REFUSAL_LOG_SECONDS = 60.0


class ConnectionWatch:
    """`clients` is a live view of the broker's clients. `limit` is that of the client ports."""

    def __init__(self, clients: Collection[ClientActivity], limit: ConnectionLimit) -> None:
        self.limit = limit
        self._clients = clients
        self._near_logged_at = self._refusal_logged_at = self._refused_at = -math.inf
        self._seen_refusals = self._logged_refusals = 0
        self._usage_at_refusal = ""

    def tick(self, now: float) -> None:
        """Log a warning if one is due."""
        refused = self.limit.refused
        if refused > self._seen_refusals:
            if self._seen_refusals == self._logged_refusals:  # the holder may be gone when the next warning is due
                self._usage_at_refusal = self._usage()
            self._seen_refusals, self._refused_at = refused, now
        if refused > self._logged_refusals and now - self._refusal_logged_at >= _REFUSAL_LOG_SECONDS:
            _warn(f"refused {refused - self._logged_refusals} connection(s): {self._usage_at_refusal}")
            self._logged_refusals = refused
            self._refusal_logged_at = self._near_logged_at = now
        elif self._is_near() and now - self._near_logged_at >= _NEAR_LOG_SECONDS:
            _warn(self._usage())
            self._near_logged_at = now

    def notice(self, now: float) -> str:
        """Describe the largest holder if the limit is near or was recently reached. Otherwise return ""."""
        if self._is_near():
            return self._usage()
        if now - self._refused_at < KEPT_SECONDS:
            return f"it refused connections {now - self._refused_at:.0f} s ago, with {self._usage_at_refusal}"
        return ""

    def _is_near(self) -> bool:
        return self.limit.open >= NEAR_FRACTION * self.limit.limit

    def _usage(self) -> str:
        """Rank hosts, not clients: a leak may use a new client id for each connection, or never send a request."""
        hosts = Counter(self.limit.hosts.values())
        text = f"{hosts.total()} of {self.limit.limit} connections in use (limits.max_connections)"
        if not hosts:
            return text
        [(host, count)] = hosts.most_common(1)
        text += f"; the largest holder is {host} with {count}"
        on_host = [client for client in self._clients if client.connections and client.identity[2] == host]
        if largest := max(on_host, key=lambda client: client.connections, default=None):
            user, client_id = largest.identity[:2]
            text += f", of which client {client_id!r} ({user}) has {largest.connections}"
        return text


def _warn(text: str) -> None:
    _log.warning("%s", text, extra={"fields": {"event": "connection_limit"}})
