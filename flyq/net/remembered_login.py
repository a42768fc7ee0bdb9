"""Remembers that a connection may send requests, so that each request need not look its credential up.

Release builds compile this module with mypyc; see CONTRIBUTING.md for the rules.
"""

from __future__ import annotations

from collections.abc import Callable

from flyq.model.security import Session
from flyq.net.session_policy import SessionPolicy


class RememberedLogin:
    """One connection's last successful check. It ends with a new login, a new `access_version`, or at its expiry."""

    def __init__(self, policy: SessionPolicy, access_version: Callable[[], int]) -> None:
        self._policy = policy
        self._access_version = access_version
        self._version = -1
        self._session: object = None
        self._expires_ms = 0

    def is_valid(self, session: Session | None) -> bool:
        """Return whether the session has not ended or, if it is None, whether clients need not log in."""
        version = self._access_version()
        if version == self._version and session is self._session and not self._has_expired():
            return True
        if self._policy.requires_login() if session is None else self._policy.end_reason(session):
            return False
        self._version, self._session = version, session
        self._expires_ms = 0 if session is None else self._policy.expires_ms(session)
        return True

    def _has_expired(self) -> bool:
        return self._expires_ms != 0 and self._policy.wall_ms() >= self._expires_ms
