"""Creates, finds and evicts a broker's fetch sessions. No I/O; times are in seconds."""

from __future__ import annotations

import secrets
from collections.abc import Callable

from flyq.broker.services.fetch.session import FetchSession, slot_key, uses_names
from flyq.broker.services.reads.visible_reads import Reader
from flyq.broker.telemetry import BrokerMetrics
from flyq.model import limits
from flyq.model.errors import FetchSessionNotFound, InvalidFetchSessionEpoch
from flyq.model.messages.core import FetchRequest, FetchResponse
from flyq.model.request import Peer

_SCAN_INTERVAL_SECONDS = 1.0
"""A client without a session requests one in every fetch, so the search for sessions to evict is rate-limited."""


class FetchSessionCache:
    """The sessions of both protocols. `acls` arguments are compared by identity, to detect a change."""

    def __init__(self, metrics: BrokerMetrics, lease_held: Callable[[], bool]) -> None:
        self._metrics = metrics
        self._lease_held = lease_held
        self._sessions: dict[int, FetchSession] = {}
        self._partition_count = 0
        self._next_scan = float("-inf")

    def create(
        self, peer: Peer, message: FetchRequest, reader: Reader, acls: object, now: float
    ) -> FetchSession | None:
        """Return a new session for a full fetch, or None if there is no room or the request repeats a partition."""
        size = len(message.partitions)
        if now >= self._next_scan:
            self._next_scan = now + _SCAN_INTERVAL_SECONDS
            self._evict(size, now)
        if not self._has_room(1, size) or len(set(map(slot_key, message.partitions))) < size:
            self._metrics.fetch_sessions_declined.value += 1
            return None
        session_id = 0
        while not session_id or session_id in self._sessions:
            # A random id is unlikely to be one that a client still holds from before a restart.
            session_id = secrets.randbits(31)
        session = FetchSession(session_id, peer.principal, reader, uses_names(message), self._lease_held, now)
        self._sessions[session_id] = session
        session.update(message, reader, acls, peer.scopes)
        self._count(size)
        return session

    def resume(
        self, peer: Peer, message: FetchRequest, reader: Reader, acls: object, now: float
    ) -> FetchSession | None:
        """Apply an incremental fetch to its session. Return None if that leaves the session empty, which closes it.

        Raises `FetchSessionNotFound` or `InvalidFetchSessionEpoch`.
        """
        session = self._sessions.get(message.session_id)
        if session is None or session.principal != peer.principal or session.reader.kafka != reader.kafka:
            raise FetchSessionNotFound(f"there is no fetch session {message.session_id}; send a full fetch")
        if message.session_epoch != session.epoch:
            raise InvalidFetchSessionEpoch(
                f"fetch session {session.id} expects epoch {session.epoch}, not {message.session_epoch}; "
                "send a full fetch"
            )
        if session.by_name != uses_names(message):
            raise FetchSessionNotFound("a fetch session cannot mix topic names and topic ids", {"topic_ids": True})
        if session.fetch is not None:
            _supersede(session)
        session.used_at = now
        before = len(session.slots)
        session.update(message, reader, acls, peer.scopes)
        size = len(session.slots)
        if size != before:
            self._count(size - before)
            most = limits.MAX_KAFKA_PARTITIONS if reader.kafka else limits.MAX_PARTITIONS_PER_REQUEST
            if size > most or not self._has_room(0, 0):
                self._remove(session, evicted=True)
                raise FetchSessionNotFound(f"there is no room for a fetch session of {size} partitions")
        if not size:
            self._remove(session)
            return None
        return session

    def close(self, peer: Peer, session_id: int) -> None:
        """Close a session if it exists and belongs to the client's principal."""
        session = self._sessions.get(session_id)
        if session is not None and session.principal == peer.principal:
            self._remove(session)

    def _has_room(self, sessions: int, partitions: int) -> bool:
        return (
            len(self._sessions) + sessions <= limits.MAX_FETCH_SESSIONS
            and self._partition_count + partitions <= limits.MAX_FETCH_SESSION_PARTITIONS
        )

    def _evict(self, size: int, now: float) -> None:
        """Evict unused sessions. Then, if a session of `size` partitions does not fit, evict smaller ones for it.

        Recently created sessions are kept, so that clients do not keep evicting each other.
        """
        threshold = now - limits.FETCH_SESSION_EVICTION_MS / 1000
        for session in [session for session in self._sessions.values() if session.used_at < threshold]:
            self._remove(session, evicted=True)
        if self._has_room(1, size):
            return
        candidates = [session for session in self._sessions.values() if session.created_at < threshold]
        candidates.sort(key=FetchSession.partition_count)
        freed = 0
        for count, candidate in enumerate(candidates, 1):
            freed += len(candidate.slots)
            if freed >= size:
                return
            if self._has_room(1 - count, size - freed):
                for session in candidates[:count]:
                    self._remove(session, evicted=True)
                return

    def _remove(self, session: FetchSession, evicted: bool = False) -> None:
        del self._sessions[session.id]
        self._count(-len(session.slots))
        self._metrics.fetch_sessions_evicted.value += evicted
        session.close()

    def _count(self, added_partitions: int) -> None:
        self._partition_count += added_partitions
        self._metrics.fetch_sessions.value = len(self._sessions)
        self._metrics.fetch_session_partitions.value = self._partition_count


def _supersede(session: FetchSession) -> None:
    """End a session's waiting fetch, because its next request has arrived."""
    assert session.fetch is not None
    if session.reader.kafka or not session.incremental:
        session.fetch.abort(InvalidFetchSessionEpoch("a later request of the fetch session has arrived"))
    else:
        session.fetch.abort(FetchResponse([], session.id))
