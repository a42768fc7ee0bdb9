"""Ask other brokers what they see, to distinguish a full or cut link from a dead broker (B11). Times are in seconds."""

from __future__ import annotations

from collections.abc import Mapping
from math import inf
from typing import NamedTuple

from flyq.replica.core.links import FULL_LINK_SECONDS
from flyq.replica.liveness.connectivity import FAILING_SECONDS, Connectivity

LATE_SECONDS = 0.4
"""Longer than the ping interval. When a broker dies, the last confirmations of its links are closer than this."""
QUERY_SECONDS = 0.15
"""The minimum interval between queries. None are sent while all pings are prompt."""


class LinkView(NamedTuple):
    """A broker's response to a query. It holds ages, because brokers share no clock."""

    silent: float
    """The time since anything arrived from the caller on the peer port."""
    ping_ages: Mapping[int, float]
    """For each broker that the responder reaches, the time since both ports were known to work."""


class LinkSurvey:
    """Combines this broker's measurements with the responses of others.

    An age in a response is counted back from when the query was sent, so a delay never makes a link look better.
    """

    def __init__(self) -> None:
        self._queried_at = -inf
        self._full_at: dict[int, float] = {}
        """When each peer link last delivered data in both directions, although its pings were late."""
        self._reached_at: dict[int, float] = {}
        self._others_reached_at: dict[int, dict[int, float]] = {}

    def due_queries(self, measured: Connectivity, is_controller: bool, now: float) -> list[int]:
        """Return the brokers to query now."""
        if now - self._queried_at < QUERY_SECONDS:
            return []
        if is_controller and any(state.ping_age >= LATE_SECONDS for _, _, state in measured.links()):
            brokers = measured.running()
        else:
            brokers = {broker for broker, state in measured.peer.items() if LATE_SECONDS <= state.ping_age < inf}
        if brokers:
            self._queried_at = now
        return sorted(brokers)

    def view(self, caller: int, measured: Connectivity, now: float) -> LinkView:
        """Return the response to a query."""
        silent = measured.peer[caller].silent if caller in measured.peer else inf
        return LinkView(silent, self._with_full_links(measured, now).reached())

    def record(self, broker: int, view: LinkView, sent_at: float, measured: Connectivity, now: float) -> float | None:
        """Record a response. If it shows a full peer link, return the time at which both directions delivered data."""
        self._others_reached_at[broker] = {other: sent_at - age for other, age in view.ping_ages.items()}
        state = measured.peer.get(broker)
        if state is None or not state.connected:
            return None
        delivered_at = min(now - state.silent, sent_at - view.silent)
        if delivered_at < now - state.ping_age + LATE_SECONDS:
            return None
        self._full_at[broker] = delivered_at
        return delivered_at

    def update(self, measured: Connectivity, now: float) -> Connectivity:
        """Return the measurements with what the responses add. Call this on every tick."""
        links = self._with_full_links(measured, now)
        reached = links.reached()
        self._reached_at.update((broker, now - age) for broker, age in reached.items())
        reached_by = {
            responder: {
                broker
                for broker, at in times.items()
                if now - at < FAILING_SECONDS
                # Only later contact shows that a broker did not die when this one lost it.
                and (broker in reached or at >= self._reached_at.get(broker, -inf) + LATE_SECONDS)
            }
            for responder, times in self._others_reached_at.items()
        }
        return links._replace(reached_by=reached_by)

    def _with_full_links(self, measured: Connectivity, now: float) -> Connectivity:
        full = {
            broker: state._replace(ping_age=min(state.ping_age, age))
            for broker, state in measured.peer.items()
            if state.connected and (age := now - self._full_at.get(broker, -inf)) < FULL_LINK_SECONDS
        }
        return measured._replace(peer={**measured.peer, **full}, full=frozenset(full))
