"""The lifetime and limits of share sessions."""

from __future__ import annotations

import pytest

from flyq.kafka import share_sessions
from flyq.kafka.share_sessions import MAX_CONNECTION_SESSIONS, SessionError, SessionKey, ShareSessions

A, B = SessionKey("User:a", b"g", b"m"), SessionKey("User:b", b"g", b"m")


def test_locks_follow_a_reopened_session_to_its_connection() -> None:
    sessions = ShareSessions()
    old, new = sessions.open(A, 1), sessions.open(A, 2)
    sessions.disconnected(1)
    sessions.close(old)
    assert new.locks is old.locks and not new.locks.closed
    sessions.disconnected(2)
    assert new.locks.closed and not new.locks.clean


def test_another_user_cannot_continue_or_replace_a_session() -> None:
    sessions = ShareSessions()
    own = sessions.open(A, 1)
    with pytest.raises(SessionError, match="no share session"):
        sessions.advance(B, 1)
    assert sessions.open(B, 2).locks is not own.locks
    assert sessions.advance(A, 1) is own


def test_a_session_that_the_leader_closed_must_be_opened_again() -> None:
    sessions = ShareSessions()
    sessions.open(A, 1).locks.closed = True
    with pytest.raises(SessionError, match="no share session"):
        sessions.advance(A, 1)
    assert not sessions.open(A, 1).locks.closed


def test_the_epoch_wraps_to_one() -> None:
    sessions = ShareSessions()
    sessions.open(A, 1).epoch = 2**31 - 1
    assert sessions.advance(A, 2**31 - 1).epoch == 1


def test_limits_free_up_when_sessions_end(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(share_sessions, "MAX_SESSIONS", MAX_CONNECTION_SESSIONS)
    monkeypatch.setattr(share_sessions, "MAX_PARTITIONS", 1)
    sessions, partitions = ShareSessions(), [(b"topic", 0)]
    opened = [sessions.open(A._replace(member=b"%d" % n), 1) for n in range(MAX_CONNECTION_SESSIONS + 1)]
    assert [session for session in opened if session.locks.closed] == opened[:1]
    with pytest.raises(SessionError, match="this broker has"):
        sessions.open(B, 2)
    sessions.update(opened[1], partitions, ())
    with pytest.raises(SessionError, match="1 per broker"):
        sessions.update(opened[2], partitions, ())
    sessions.disconnected(1)
    sessions.update(sessions.open(B, 2), partitions, ())
