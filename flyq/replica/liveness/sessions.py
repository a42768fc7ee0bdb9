"""Track broker heartbeats on the controller (the Raft leader), and propose fencing and unfencing (B5, M2).

A wrong decision affects availability, never safety. If the controller's process was paused, all sessions are extended
by the length of the pause. The caller must pass received heartbeats to `record_heartbeat` before it calls `tick`.

An incarnation is a number that identifies one run of a broker process and increases with each restart.
"""

from __future__ import annotations

from collections.abc import Collection

from flyq.metadata.commands.commands import Command, FenceBroker, UnfenceBroker
from flyq.metadata.image.image import BrokerState, MetadataImage
from flyq.replica.core.lease import BrokerHeartbeat

SESSION_SECONDS = 1.5
REFUSED_SECONDS = 0.3
"""A broker that has refused connections for this long is considered dead."""
STALE_SECONDS = 4.0
"""A broker's heartbeats are ignored once its metadata has lagged the controller's for this long without advancing."""
SPARED_SECONDS = 0.3
"""When a broker is no longer spared (B8), the time left for its next heartbeat."""
TICK_SECONDS = 0.1
RETRY_SECONDS = 0.5
"""The retry interval for a proposal whose effect is not yet in the metadata."""


class _Session:
    """One broker's session, which expires at `expires_at`."""

    __slots__ = (
        "applied_index",
        "behind_since",
        "expires_at",
        "incarnation",
        "number",
        "proposed_at",
        "refused_at",
        "registered_incarnation",
    )

    def __init__(self, expires_at: float) -> None:
        self.expires_at = expires_at
        self.incarnation = 0
        self.number = -1
        self.registered_incarnation: int | None = None
        """The broker's incarnation in the metadata at the last tick."""
        self.applied_index = 0
        self.behind_since: float | None = None
        """Since when the broker's metadata has lagged the controller's without advancing."""
        self.refused_at: float | None = None
        self.proposed_at = float("-inf")


class Sessions:
    """The brokers' sessions during one period of Raft leadership. Times are in seconds.

    A new leader waits one session timeout before fencing a broker, unless that broker refuses connections.
    """

    def __init__(self, me: int, now: float) -> None:
        self._me = me
        self._started_at = now
        self._next_tick_at = now + TICK_SECONDS
        self._sessions: dict[int, _Session] = {}
        self._has_ticked = False
        self._fenced_index: dict[int, int] = {}

    def record_heartbeat(self, broker: int, heartbeat: BrokerHeartbeat, now: float) -> bool:
        """Record a heartbeat, and return whether to respond to it.

        The heartbeat's incarnation is not checked against the metadata here.
        """
        session = self._session(broker)
        if heartbeat.incarnation < session.incarnation:
            return True
        is_overtaken = heartbeat.incarnation == session.incarnation and heartbeat.number <= session.number
        # Heartbeats that drain from a full link must not delay a failover (B10). They count again well after the
        # expiry, because a broker with a restored disk may reuse an incarnation.
        if is_overtaken and now <= session.expires_at + SESSION_SECONDS:
            return heartbeat.number == session.number  # its first copy has extended the session
        if (heartbeat.incarnation, heartbeat.applied_index) != (session.incarnation, session.applied_index):
            session.behind_since = None
        elif session.behind_since is not None and now - session.behind_since >= STALE_SECONDS:
            return False
        session.incarnation, session.applied_index = heartbeat.incarnation, heartbeat.applied_index
        session.number = heartbeat.number
        session.expires_at, session.refused_at = now + SESSION_SECONDS, None
        return True

    def refused(self, broker: int, now: float) -> None:
        """Record that a disconnected broker has refused a new connection."""
        session = self._session(broker)
        if session.refused_at is None:
            session.refused_at = now

    def _session(self, broker: int) -> _Session:
        session = self._sessions.get(broker)
        if session is None:
            session = self._sessions[broker] = _Session(self._started_at + SESSION_SECONDS)
        return session

    def tick(self, image: MetadataImage, now: float, spared: Collection[int] = ()) -> list[Command]:
        """Check the sessions and return the commands to propose. Call this every `TICK_SECONDS`.

        The `spared` brokers are not fenced, because the fault may be the controller's (B8) or a full link's (B11).
        """
        pause = max(0.0, now - self._next_tick_at)
        self._next_tick_at = now + TICK_SECONDS
        commands: list[Command] = []
        for broker in image.brokers.values():
            session = self._session(broker.broker_id)
            session.expires_at += pause
            if session.refused_at is not None:
                session.refused_at += pause
            if self._has_ticked and session.registered_incarnation != broker.incarnation:
                # A new incarnation has just registered, so it is alive even if no heartbeat has arrived yet.
                session.expires_at, session.refused_at = max(session.expires_at, now + SESSION_SECONDS), None
            session.registered_incarnation = broker.incarnation
            if broker.broker_id in spared and not broker.fenced:
                session.expires_at, session.refused_at = max(session.expires_at, now + SPARED_SECONDS), None
            if session.applied_index >= image.index:
                session.behind_since = None
            else:
                session.behind_since = now if session.behind_since is None else session.behind_since + pause
            command = self._check_session(image, broker, session, now)
            if command is not None and now - session.proposed_at >= RETRY_SECONDS:
                session.proposed_at = now
                commands.append(command)
        self._has_ticked = True
        return commands

    def _check_session(
        self, image: MetadataImage, broker: BrokerState, session: _Session, now: float
    ) -> Command | None:
        refuses_connections = session.refused_at is not None and now - session.refused_at >= REFUSED_SECONDS
        expired = now > session.expires_at or refuses_connections
        if not broker.fenced:
            self._fenced_index.pop(broker.broker_id, None)
            if expired and broker.broker_id != self._me:
                return FenceBroker(broker.broker_id, broker.incarnation)
            return None
        fenced_index = self._fenced_index.setdefault(broker.broker_id, image.index)
        if expired or session.incarnation != broker.incarnation or session.applied_index < fenced_index:
            return None
        return UnfenceBroker(broker.broker_id, broker.incarnation)
