"""Authenticate SCRAM passwords, tokens and client certificates for all listeners, without blocking.

A session ends when its user is deleted, or its password or token is revoked or expires. To detect a changed
credential, `Session.proof` holds a value from the time of login: the token's hash, the user's `changed_index` (for a
password; it changes with the password), or the user's `created_ms` (for a certificate).
"""

from __future__ import annotations

import asyncio
import hmac
import math
import secrets
import ssl
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import msgspec

from flyq.host.client_queue import ClientQueue
from flyq.model.errors import AuthenticationFailed, BrokerBusy, NotReady
from flyq.model.limits import MAX_PASSWORD_WAIT_MS, MAX_USER_NAME, MAX_USERS
from flyq.model.request import Peer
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
    User,
    user_principal,
)
from flyq.security.authn.attempts import LoginBackoff
from flyq.security.authn.principal_rules import PrincipalRule, certificate_user
from flyq.security.authn.scram import LOGIN_FAILURE_MESSAGES, ChannelBinding, ScramServer, verify_password
from flyq.security.authn.tokens import check_token, is_expired
from flyq.security.authz.authorizer import covers, decide

COOKIE_SECONDS = 12 * 3600
"""The lifetime of a browser's login cookie."""


class Logins:
    """Creates and checks the sessions of one broker.

    Args:
        view: Returns the current security metadata.
        wall_ms: The wall clock, in milliseconds.
        now: A monotonic clock, in seconds.
        nonce: Returns a fresh random string at each call.
        rules: The rules that map client certificates to users.
        session_ms: How long a password login lasts before the connection must reauthenticate.
        observer: Called with each login's outcome, remote address and name. The outcome is `ok` (password),
            `previous_password`, `token`, `certificate`, `refused` or `paused` (rate-limited). It is also called with
            the outcome `metrics` when a request for metrics is denied.
        starting: Returns whether the security metadata may not be loaded yet.
        hide_metrics_while_starting: Hide metrics and health details from all clients while the broker is starting and
            access control appears disabled, because the metadata that enables it may not be loaded yet.
    """

    def __init__(
        self,
        view: Callable[[], SecurityView],
        wall_ms: Callable[[], int],
        now: Callable[[], float],
        *,
        nonce: Callable[[], str] = lambda: secrets.token_urlsafe(24),
        rules: Sequence[PrincipalRule] = (),
        session_ms: int = 3_600_000,
        observer: Callable[[str, str, str], None] = lambda outcome, remote, name: None,
        starting: Callable[[], bool] = lambda: False,
        hide_metrics_while_starting: bool = False,
    ) -> None:
        self._view = view
        self._wall_ms = wall_ms
        self._now = now
        self._nonce = nonce
        self._rules = rules
        self._observer = observer
        self._starting = starting
        self._hide_metrics_while_starting = hide_metrics_while_starting
        self._attempts = LoginBackoff()
        self._fingerprint_key = secrets.token_bytes(32)
        self._password_checks = ClientQueue("logins", max_wait_ms=MAX_PASSWORD_WAIT_MS)
        self._verified: dict[bytes, ScramCredential] = {}
        """The credentials that plaintext passwords have matched, by fingerprint, oldest first."""
        self.session_ms = session_ms

    # -- anonymous access ---------------------------------------------------------------------------------

    def requires_login(self) -> bool:
        """Return whether clients must log in: access control is enabled and no ACL allows anonymous access."""
        view = self._view()
        return view.enabled and not view.allows_anonymous

    def can_describe_cluster(self, session: Session | None) -> bool:
        """Return whether the session has Describe permission on the cluster, for HTTP metrics and health details."""
        if self._hide_metrics_while_starting and self._starting() and not self._view().enabled:
            return False  # access control may only appear disabled because the metadata is not loaded yet
        principal, scopes = (session.principal, session.scopes) if session is not None else (ANONYMOUS, ())
        if scopes and not any(covers(scope, Operation.DESCRIBE) for scope in scopes):
            return False
        return decide(self._view(), principal, Operation.DESCRIBE, ResourceKind.CLUSTER, CLUSTER).allowed

    def report_metrics_denied(self, remote: str, session: Session | None) -> None:
        """Report a denied request for metrics."""
        self._observer("metrics", remote, session.principal if session is not None else ANONYMOUS)

    # -- passwords ----------------------------------------------------------------------------------------

    def server(self, binding: ChannelBinding | None, algorithm: ScramHash = ScramHash.SHA_256) -> ScramServer:
        """Create the server side of one SCRAM exchange."""
        view = self._view()
        return ScramServer(
            lambda user: self._credentials(user, algorithm), view.secret, self._nonce(), binding, algorithm
        )

    def _passwords(self, name: str) -> tuple[User, ...]:
        """Return the user once for each valid password, the current one first."""
        user = self._view().user(name)
        if user is None:
            return ()
        previous = user.valid_previous(self._wall_ms())
        return (user,) if previous is None else (user, previous)

    def _credentials(self, name: str, algorithm: ScramHash = ScramHash.SHA_256) -> list[ScramCredential]:
        """Include an expired previous password, so that its repetition is recognized. `by_password` refuses it."""
        current = self._view().user(name)
        users = (current, current.previous) if current else ()
        return [credential for user in users if user and (credential := user.credential(algorithm))]

    def check_login_backoff(self, remote: str, name: str) -> None:
        """Raise `BrokerBusy` if too many recent attempts have failed."""
        name = _truncate_name(name)
        wait = self._attempts.wait(remote, name, self._now())
        if wait > 0:
            self._observer("paused", remote, name)
            raise BrokerBusy(f"too many failed logins; retry in {wait:.0f} s")

    def failed(self, remote: str, name: str, max_delay: float = math.inf, fingerprint: bytes = b"") -> float:
        """Count a wrong password, and return the seconds by which to delay the response (`LoginBackoff.penalty`)."""
        name = _truncate_name(name)
        self._attempts.failed(remote, name, self._now(), fingerprint)
        self._observer("refused", remote, name)
        return self._attempts.penalty(remote, name, self._now(), max_delay)

    @contextmanager
    def attempt(
        self, peer: Peer, name: str, fingerprint: Callable[[], bytes], max_delay: float = math.inf
    ) -> Iterator[None]:
        """Apply the limits on failed logins to the password check in the block. Every listener must use this.

        Raises `BrokerBusy` during a lockout. If the block raises `AuthenticationFailed`, the listener must delay its
        response by `peer.login_delay`, which is at most `max_delay`. `fingerprint` then identifies the password.
        """
        self.check_login_backoff(peer.remote, name)
        try:
            yield
        except AuthenticationFailed:
            # Delaying a failed reauthentication would also hold up the connection's other requests.
            reauthenticates = peer.session is not None and peer.session.credential is Credential.PASSWORD
            peer.login_delay = self.failed(peer.remote, name, 0.0 if reauthenticates else max_delay, fingerprint())
            raise

    async def by_plain_password(self, peer: Peer, name: str, password: str) -> Session:
        """Create a session for a password from the login form or SASL/PLAIN.

        Raises the errors of `attempt`, and `BrokerBusy` if too many logins are waiting.
        """
        # One check at a time limits CPU use, and keeps concurrent guesses from evading a lockout.
        async with self._password_checks.turn(peer):
            # It changes with the valid credentials, so a repetition has the same result and need not be hashed again.
            keys = [user.scram.stored_key for user in self._passwords(name) if user.scram]
            fingerprint = hmac.digest(self._fingerprint_key, repr((keys, password)).encode(), "sha256")
            with self.attempt(peer, name, lambda: fingerprint):
                is_repeated = self._attempts.is_repeated(peer.remote, _truncate_name(name), fingerprint)
                credential = None if is_repeated else await self._verify(name, password, fingerprint)
                if credential is None:
                    raise AuthenticationFailed("the user name or the password is wrong")
                return self.by_password(peer.remote, name, credential)

    async def _verify(self, name: str, password: str, fingerprint: bytes) -> ScramCredential | None:
        """Like `check_password`, but hash a right password only once, because thousands of clients may share it."""
        credential = self._verified.get(fingerprint) or await asyncio.to_thread(self.check_password, name, password)
        if credential is not None:
            self._verified[fingerprint] = credential
            if len(self._verified) > MAX_USERS:
                del self._verified[next(iter(self._verified))]
        return credential

    def by_password(self, remote: str, name: str, matched_credential: ScramCredential | None) -> Session:
        """Create a session for a client that has proved its password against the stored `matched_credential`.

        Raises `AuthenticationFailed` if the user was deleted or the password changed during the login.
        """
        passwords = self._passwords(name)
        user = next((user for user in passwords if matched_credential in (user.scram, user.scram_sha512)), None)
        if user is None or matched_credential is None:
            previous = passwords[0].previous if passwords else None
            for algorithm, message in LOGIN_FAILURE_MESSAGES.items():
                if previous and matched_credential and matched_credential == previous.credential(algorithm):
                    raise AuthenticationFailed(message)  # as for any other wrong password
            raise AuthenticationFailed("the user was deleted or the password changed during login")
        self._attempts.succeeded(remote, name)
        self._observer("ok" if user is passwords[0] else "previous_password", remote, name)
        ends_ms = self._wall_ms() + self.session_ms
        return Session(user_principal(name), Credential.PASSWORD, name, user.changed_index, ends_ms=ends_ms)

    def check_password(self, name: str, password: str) -> ScramCredential | None:
        """Verify a plaintext password, from a login form or SASL/PLAIN. Return the user's credential, or None.

        The password should have arrived over TLS or from this host. Takes milliseconds of CPU.
        """
        credentials = [user.scram for user in self._passwords(name) if user.scram]
        return verify_password(credentials, self._view().secret, name, password)

    # -- tokens and certificates --------------------------------------------------------------------------

    def by_token(self, remote: str, text: str) -> Session:
        """Create a session for a token. Failures are reported but not rate-limited: 256 bits cannot be guessed.

        Raises `AuthenticationFailed`, or `NotReady` if the token may not be loaded yet.
        """
        try:
            token = check_token(self._view(), text, self._wall_ms())
        except AuthenticationFailed:
            if self._starting():
                raise NotReady("the broker is starting and cannot verify the token yet; retry shortly") from None
            self._observer("refused", remote, "a token")
            raise
        self._observer("token", remote, token.principal)
        return _token_session(token)

    def by_certificate(self, remote: str, certificate: Mapping[str, Any] | None) -> Session | None:
        """Create a session for a client certificate. Return None if there is none or it maps to no existing user."""
        name = certificate_user(certificate, self._rules) if certificate else None
        if certificate is None or name is None:
            return None
        user = self._view().user(name)
        if user is None:
            return None
        self._observer("certificate", remote, name)
        ends_ms = int(ssl.cert_time_to_seconds(certificate["notAfter"])) * 1000
        return Session(user_principal(name), Credential.CERTIFICATE, name, user.created_ms, ends_ms=ends_ms)

    # -- cookies ------------------------------------------------------------------------------------------

    def cookie(self, session: Session) -> str:
        """Create a signed cookie that a browser sends instead of a password or token. Every broker accepts it."""
        text = f"{session.credential}:{session.name}:{self._wall_ms() + COOKIE_SECONDS * 1000}"
        return f"{text}:{self._sign(text, session)}"

    def by_cookie(self, value: str) -> Session | None:
        """Return a cookie's session, or None if the cookie is invalid or expired or its credential has changed."""
        text, _, signature = value.rpartition(":")
        kind, name, ends_ms = (*text.split(":"), "", "", "")[:3]
        view = self._view()
        if not view.secret:
            return None
        if kind == Credential.TOKEN and (token := view.token(name)) is not None:
            sessions = [_token_session(token)]
        elif kind == Credential.PASSWORD:
            sessions = [
                Session(user_principal(name), Credential.PASSWORD, name, user.changed_index)
                for user in self._passwords(name)
            ]
        else:
            return None
        for session in sessions:
            if hmac.compare_digest(_bytes(signature), _bytes(self._sign(text, session))):
                signed = msgspec.structs.replace(session, ends_ms=int(ends_ms))
                return None if self.end_reason(signed) else signed
        return None

    def _sign(self, text: str, session: Session) -> str:
        """Sign a cookie with the cluster secret. A change of the credential invalidates the signature."""
        return hmac.digest(self._view().secret, _bytes(f"page:{text}:{session.proof!r}"), "sha256").hex()

    # -- session expiry -----------------------------------------------------------------------------------

    def needs_reauthentication(self, session: Session) -> bool:
        """Return whether a session has expired although the password that it logged in with is still valid."""
        if session.credential is not Credential.PASSWORD or not 0 < session.ends_ms <= self._wall_ms():
            return False
        return not self.end_reason(msgspec.structs.replace(session, ends_ms=0))

    def end_reason(self, session: Session) -> str:
        """Return the reason why a session has ended, or an empty string if it is still valid."""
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
        current = user.changed_index if session.credential is Credential.PASSWORD else user.created_ms
        if current == session.proof:
            return ""
        if session.credential is Credential.PASSWORD and user.previous and user.previous.changed_index == session.proof:
            return "" if user.valid_previous(self._wall_ms()) else "the previous password has expired"
        return "the credential was changed"


def _truncate_name(name: str) -> str:
    """Truncate a user name to save memory, because `LoginBackoff` stores the names of thousands of failed logins.

    One character more than the limit is kept, so that a name that is too long cannot become a valid user's name.
    """
    return name[: MAX_USER_NAME + 1]


def _bytes(text: str) -> bytes:
    """Encode text from an HTTP header, which may contain lone surrogates, without raising."""
    return text.encode(errors="surrogatepass")


def _token_session(token: Token) -> Session:
    return Session(token.principal, Credential.TOKEN, token.token_id, token.hash, token.scopes, token.expires_ms)
