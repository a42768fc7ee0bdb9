"""Share sessions (KIP-932): which partitions a member fetches from this broker, and the order of its requests.

A session holds its member's locks, and ends with the connection that opened it (Q5).
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable
from typing import NamedTuple, TypeAlias

import msgspec

from flyq.kafka.errors import Code
from flyq.kafka.share_pace import SharePace
from flyq.kafka.tables.share_fetch import CLOSE_SESSION, OPEN_SESSION
from flyq.model.messages.share import SessionLocks

MAX_SESSIONS = 10_000
MAX_PARTITIONS = 200_000
"""The limit for all sessions of a broker together."""
MAX_SESSION_PARTITIONS = 12_000
MAX_CONNECTION_SESSIONS = 16
"""A client needs one. Beyond this, a connection's oldest session ends."""
_LAST_EPOCH = 2**31 - 1

WirePartition: TypeAlias = tuple[bytes, int]
"""A topic UUID and a partition number as a client sent them. The partition need not exist."""


class SessionError(Exception):
    """Refuses a whole request. The arguments are the error code and the message."""


class SessionKey(NamedTuple):
    """Member ids are no secret, so the principal keeps one user from using another's session."""

    principal: str
    group: bytes
    member: bytes


class ShareSession(msgspec.Struct, eq=False):
    """`epoch` is the one that the next request must have."""

    key: SessionKey
    connection: Hashable
    locks: SessionLocks
    epoch: int = 1
    partitions: set[WirePartition] = set()
    pace: SharePace = msgspec.field(default_factory=SharePace)


class ShareSessions:
    """The sessions of one broker."""

    def __init__(self) -> None:
        self._sessions: dict[SessionKey, ShareSession] = {}
        self._by_connection: dict[Hashable, list[ShareSession]] = {}
        self._partition_count = 0

    def open(self, key: SessionKey, connection: Hashable) -> ShareSession:
        """Start a session, which takes over the locks of the member's previous one. Raises `SessionError`."""
        previous = self._sessions.get(key)
        if previous is not None:
            self._remove(previous)
        if len(others := self._by_connection.get(connection, [])) >= MAX_CONNECTION_SESSIONS:
            self.close(others[0])
        if len(self._sessions) >= MAX_SESSIONS:
            raise SessionError(Code.SHARE_SESSION_LIMIT_REACHED, f"this broker has {MAX_SESSIONS} share sessions")
        locks = SessionLocks() if previous is None or previous.locks.closed else previous.locks
        session = self._sessions[key] = ShareSession(key, connection, locks)
        self._by_connection.setdefault(connection, []).append(session)
        return session

    def advance(self, key: SessionKey, epoch: int) -> ShareSession:
        """Return the session that a request continues. Raises `SessionError`."""
        if epoch == OPEN_SESSION:
            raise SessionError(Code.INVALID_SHARE_SESSION_EPOCH, "only a fetch can open a share session")
        session = self._sessions.get(key)
        if session is None or session.locks.closed:
            raise SessionError(Code.SHARE_SESSION_NOT_FOUND, "the member has no share session on this broker")
        if epoch not in (session.epoch, CLOSE_SESSION):
            raise SessionError(Code.INVALID_SHARE_SESSION_EPOCH, f"expected epoch {session.epoch}, not {epoch}")
        session.epoch = session.epoch % _LAST_EPOCH + 1
        return session

    def update(self, session: ShareSession, added: Iterable[WirePartition], removed: Iterable[WirePartition]) -> None:
        """Change a session's partitions. Beyond a limit, close it and raise `SessionError`."""
        self._partition_count -= len(session.partitions)
        session.partitions.update(added)
        session.partitions.difference_update(removed)
        self._partition_count += len(session.partitions)
        if len(session.partitions) > MAX_SESSION_PARTITIONS or self._partition_count > MAX_PARTITIONS:
            self.close(session, clean=True)
            raise SessionError(
                Code.SHARE_SESSION_LIMIT_REACHED,
                f"share sessions can have {MAX_SESSION_PARTITIONS} partitions each, and {MAX_PARTITIONS} per broker",
            )

    def close(self, session: ShareSession, *, clean: bool = False) -> None:
        """End a session and its locks, unless it was replaced. With `clean`, its records use no attempt."""
        if self._sessions.get(session.key) is session:
            self._remove(session)
            session.locks.closed = True
            session.locks.clean |= clean

    def disconnected(self, connection: Hashable, *, clean: bool = False) -> None:
        for session in list(self._by_connection.get(connection, ())):
            self.close(session, clean=clean)

    def _remove(self, session: ShareSession) -> None:
        del self._sessions[session.key]
        self._partition_count -= len(session.partitions)
        self._by_connection[session.connection].remove(session)
        if not self._by_connection[session.connection]:
            del self._by_connection[session.connection]
