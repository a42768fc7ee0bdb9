"""Authenticate SCRAM passwords, tokens and client certificates for all listeners, without blocking.

A session ends when its user is deleted, its password changes, or its token is deleted or expires.
"""

from __future__ import annotations

import hmac
import secrets
import ssl
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import msgspec

from flyq.model.errors import AuthenticationFailed, BrokerBusy, NotReady
from flyq.model.limits import MAX_USER_NAME
from flyq.model.security import (
    ANONYMOUS,
    CLUSTER,
    Credential,
    Operation,
    ResourceKind,
    ScramCredential,
    ScramHash,
    SecurityView,
    Session,
    Token,
    user_principal,
)
from flyq.security.authn.attempts import LoginBackoff
from flyq.security.authn.principal_rules import PrincipalRule, certificate_user
from flyq.security.authn.scram import ChannelBinding, ScramServer, verify_password
from flyq.security.authn.tokens import check_token, is_expired
from flyq.security.authz.authorizer import covers, decide

PAGE_SECONDS = 12 * 3600
"""So long a browser stays logged in."""


class Logins:
    """`view`: what the cluster holds now; `wall_ms` and `now`: clocks; `nonce`: random text, new each time; `rules`:
    for certificates; `session_ms`: after that a connection shows its password again."""

    def __init__(
        self,
        view: Callable[[], SecurityView],
        wall_ms: Callable[[], int],
        now: Callable[[], float],
        *,
        nonce: Callable[[], str] = lambda: secrets.token_urlsafe(24),
        rules: Sequence[PrincipalRule] = (),
        session_ms: int = 3_600_000,
        told: Callable[[str, str, str], None] = lambda outcome, remote, name: None,
        starting: Callable[[], bool] = lambda: False,
        private: bool = False,
    ) -> None:
        """`told` hears of logins: `ok` (by password), `token`, `certificate`, `refused` or `paused`, where from, and
        which name; and of `metrics` that a principal may not see. `starting`: what the cluster holds may not be known
        yet; a `private` broker then tells nobody how it is."""
        self._view = view
        self._wall_ms = wall_ms
        self._now = now
        self._nonce = nonce
        self._rules = rules
        self._told = told
        self._starting = starting
        self._private = private
        self._attempts = LoginBackoff()
        self._asks = False
        self._checked_view: SecurityView | None = None
        self.session_ms = session_ms

    # -- who may be a stranger ----------------------------------------------------------------------------

    def asks(self) -> bool:
        """Does the cluster want to know who everybody is? Not where strangers have rules of their own."""
        view = self._view()
        if view is not self._checked_view:
            known = any(rule.allow for kind in ResourceKind for rule in view.rules(ANONYMOUS, kind))
            self._asks, self._checked_view = view.enabled and not known, view
        return self._asks

    def sees_cluster(self, session: Session | None) -> bool:
        """May it know how the broker is? For what is no request of the frame protocol: metrics, and reasons in
        words."""
        if self._private and self._starting() and not self._view().enabled:
            return False  # without metadata there are no rules, which is not to say that there will be none
        principal, scopes = (session.principal, session.scopes) if session is not None else (ANONYMOUS, ())
        if scopes and not any(covers(scope, Operation.DESCRIBE) for scope in scopes):
            return False
        return decide(self._view(), principal, Operation.DESCRIBE, ResourceKind.CLUSTER, CLUSTER).allowed

    def kept_out(self, remote: str, session: Session | None) -> None:
        """It asked for metrics and may not see them."""
        self._told("metrics", remote, session.principal if session is not None else ANONYMOUS)

    # -- passwords ----------------------------------------------------------------------------------------

    def server(self, binding: ChannelBinding | None, algorithm: ScramHash = ScramHash.SHA_256) -> ScramServer:
        """The broker's side of one login by password."""
        view = self._view()
        return ScramServer(
            lambda user: self._credential(user, algorithm), view.secret, self._nonce(), binding, algorithm
        )

    def _credential(self, user: str, algorithm: ScramHash = ScramHash.SHA_256) -> ScramCredential | None:
        found = self._view().user(user)
        return found.credential(algorithm) if found is not None else None

    def check_pause(self, remote: str, name: str) -> None:
        """Raises `BrokerBusy` when too many attempts have failed lately."""
        name = _cut(name)
        wait = self._attempts.wait(remote, name, self._now())
        if wait > 0:
            self._told("paused", remote, name)
            raise BrokerBusy(f"too many failed logins; retry in {wait:.0f} s")

    def failed(self, remote: str, name: str) -> float:
        """Count a wrong password, and return `LoginBackoff.penalty`."""
        name = _cut(name)
        self._attempts.failed(remote, name, self._now())
        self._told("refused", remote, name)
        return self._attempts.penalty(remote, name, self._now())

    def by_password(self, remote: str, name: str, shown: ScramCredential | None) -> Session:
        """The session of who has just shown that he knows the password of `shown`. A login takes a while: who began it
        with a password that was changed since gets none. Raises `AuthenticationFailed`."""
        user = self._view().user(name)
        if user is None or shown is None or shown not in (user.scram, user.scram_sha512):
            raise AuthenticationFailed("the user was deleted or the password changed during login")
        self._attempts.succeeded(remote, name)
        self._told("ok", remote, name)
        ends_ms = self._wall_ms() + self.session_ms
        return Session(user_principal(name), Credential.PASSWORD, name, user.changed_index, ends_ms=ends_ms)

    def fitting(self, name: str, password: str) -> ScramCredential | None:
        """The user's credential, if this is its password. For a form that came over TLS, or from this machine. Takes
        milliseconds of CPU."""
        credential = self._credential(name)
        return credential if verify_password(credential, self._view().secret, name, password) else None

    # -- tokens and certificates --------------------------------------------------------------------------

    def by_token(self, remote: str, text: str) -> Session:
        """Raises `AuthenticationFailed`, and `NotReady` while tokens may not be known yet. Nobody guesses 256 bits, so
        a failure costs nothing but a count."""
        try:
            token = check_token(self._view(), text, self._wall_ms())
        except AuthenticationFailed:
            if self._starting():
                raise NotReady("the broker is starting and cannot verify the token yet; retry shortly") from None
            self._told("refused", remote, "a token")
            raise
        self._told("token", remote, token.principal)
        return _of_token(token)

    def by_certificate(self, remote: str, certificate: Mapping[str, Any] | None) -> Session | None:
        """None for who has shown none, or one that stands for no user of this cluster."""
        name = certificate_user(certificate, self._rules) if certificate else None
        if certificate is None or name is None:
            return None
        user = self._view().user(name)
        if user is None:
            return None
        self._told("certificate", remote, name)
        ends_ms = int(ssl.cert_time_to_seconds(certificate["notAfter"])) * 1000
        return Session(user_principal(name), Credential.CERTIFICATE, name, user.created_ms, ends_ms=ends_ms)

    # -- cookies ------------------------------------------------------------------------------------------

    def cookie(self, session: Session) -> str:
        """What a browser shows in place of a password or token; good on every broker of the cluster."""
        text = f"{session.credential}:{session.name}:{self._wall_ms() + PAGE_SECONDS * 1000}"
        return f"{text}:{self._seal(text, session)}"

    def by_cookie(self, value: str) -> Session | None:
        """None for one that is false, or over, or whose credential is another one by now."""
        text, _, seal = value.rpartition(":")
        kind, name, ends_ms = (*text.split(":"), "", "", "")[:3]
        view = self._view()
        token, user = view.token(name), view.user(name)
        if kind == Credential.TOKEN and token is not None:
            session = _of_token(token)
        elif kind == Credential.PASSWORD and user is not None:
            session = Session(user_principal(name), Credential.PASSWORD, name, user.changed_index)
        else:
            return None
        if not view.secret or not hmac.compare_digest(_bytes(seal), _bytes(self._seal(text, session))):
            return None
        session = msgspec.structs.replace(session, ends_ms=int(ends_ms))
        return None if self.over(session) else session

    def _seal(self, text: str, session: Session) -> str:
        """Only brokers can write it, and only as long as the credential is this one."""
        return hmac.digest(self._view().secret, _bytes(f"page:{text}:{session.proof!r}"), "sha256").hex()

    # -- the end ------------------------------------------------------------------------------------------

    def is_due(self, session: Session) -> bool:
        """Return whether a session has expired although its password is still valid."""
        if session.credential is not Credential.PASSWORD or not 0 < session.ends_ms <= self._wall_ms():
            return False
        return not self.over(msgspec.structs.replace(session, ends_ms=0))

    def over(self, session: Session) -> str:
        """Why a session is over; empty = it is not."""
        view = self._view()
        if session.ends_ms and session.ends_ms <= self._wall_ms():
            return "the session has expired"
        if session.credential is Credential.TOKEN:
            token = view.token(session.name)
            if token is None or token.hash != session.proof or is_expired(token, self._wall_ms()):
                return "the token is no longer valid"
            return "" if token.scopes == session.scopes else "the token's scopes have changed"
        user = view.user(session.name)
        if user is None:
            return "the user was deleted"
        held = user.changed_index if session.credential is Credential.PASSWORD else user.created_ms
        return "" if held == session.proof else "the credential was changed"


def _cut(name: str) -> str:
    """Of a name that was tried, as much as shows that nobody has it: such names are remembered by the thousand."""
    return name[: MAX_USER_NAME + 1]


def _bytes(text: str) -> bytes:
    """Headers may hold what is no text: a comparison must not fail for it."""
    return text.encode(errors="surrogatepass")


def _of_token(token: Token) -> Session:
    return Session(token.principal, Credential.TOKEN, token.token_id, token.hash, token.scopes, token.expires_ms)
