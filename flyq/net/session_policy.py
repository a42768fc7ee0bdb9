"""What connections need to know about logins."""

from __future__ import annotations

from typing import Protocol

from flyq.model.security import Session


class SessionPolicy(Protocol):
    """Decides whether clients must log in and when sessions end. See `flyq.security.authn.logins.Logins`."""

    def requires_login(self) -> bool:
        """Return whether clients must authenticate."""
        ...

    def end_reason(self, session: Session) -> str:
        """Return why the session is no longer valid, or an empty string if it is."""
        ...

    def expires_ms(self, session: Session) -> int:
        """Return the `wall_ms` at which a valid session ends although no metadata changes, or 0 if it does not."""
        ...

    def wall_ms(self) -> int:
        """Return the time that credentials follow."""
        ...

    def needs_reauthentication(self, session: Session) -> bool:
        """Whether the session has ended only because its time is over, so that the client can renew it."""
        ...

    def may_await_renewal(self, session: Session) -> bool:
        """Whether a session that needs reauthentication may last while that is delayed."""
        ...


class AnonymousSessionPolicy:
    """The policy of a broker without authentication."""

    def requires_login(self) -> bool:
        return False

    def end_reason(self, session: Session) -> str:
        return ""

    def expires_ms(self, session: Session) -> int:
        return 0

    def wall_ms(self) -> int:
        return 0

    def needs_reauthentication(self, session: Session) -> bool:
        return False

    def may_await_renewal(self, session: Session) -> bool:
        return False
