"""Authenticate passwords, tokens, client certificates and OAuth tokens for all listeners, without blocking.

A session ends when its user is deleted, or its credential is revoked or expires. `end_reason` decides that for every
credential, and the ports ask it at each use of a session. To detect a changed credential, `Session.proof` holds a value
from the time of login: the token's hash, the user's `changed_index` (for a password; it changes with the password), or
the user's `created_ms` (for a certificate or an OAuth token).
"""

from __future__ import annotations

import asyncio
import hmac
import logging
import math
import secrets
import ssl
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, Protocol

import msgspec

from flyq.host.concurrency.client_queue import ClientQueue
from flyq.model.errors import AuthenticationFailed, BrokerBusy, InvalidName, NotReady
from flyq.model.limits import MAX_KEY_WAIT_MS, MAX_KEY_WAITERS, MAX_PASSWORD_WAIT_MS, MAX_USER_NAME, MAX_USERS
from flyq.model.masking import MASK, mask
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
    check_user_name,
    user_principal,
)
from flyq.security.authn.attempts import LoginBackoff
from flyq.security.authn.clocks import CLOCK_TOLERANCE_MS
from flyq.security.authn.oauth import TokenVerifier, VerifiedToken
from flyq.security.authn.principal_rules import PrincipalRule, certificate_user
from flyq.security.authn.revocation import TokenDates, certificate_revocation
from flyq.security.authn.scram import LOGIN_FAILURE_MESSAGES, ChannelBinding, ScramServer, verify_password
from flyq.security.authn.tokens import check_token, is_expired
from flyq.security.authz.administrators import Administrators
from flyq.security.authz.authorizer import allowed_operations, allows_on_every_resource, covers, decide, operations_of

_log = logging.getLogger("flyq.security")

_NAMED_KINDS = (ResourceKind.TOPIC, ResourceKind.GROUP, ResourceKind.TRANSACTIONAL_ID)
COOKIE_SECONDS = 12 * 3600
"""The lifetime of a browser's login cookie."""
RENEWAL_GRACE_MS = 30_000
"""How long an expired OAuth session may last while its renewal waits behind other requests or for a key."""
_CERTIFICATE_WARNING_SECONDS = 10.0
_CERTIFICATE_EXPIRED = "the client certificate has expired"
_RENEWABLE = (Credential.PASSWORD, Credential.OAUTH)


class Observer(Protocol):
    """Is told the outcome of each login, for the metrics and the audit log.

    The outcome is `ok` (password), `previous_password`, `token`, `certificate`, `oauth`, `refused` or `paused`
    (rate-limited). It is `metrics` if a request for metrics is denied. No argument contains a secret.
    """

    def __call__(self, outcome: str, remote: str, name: str, detail: str = "", /) -> None: ...


class Logins:
    """Creates and checks the sessions of one broker.

    Args:
        view: Returns the current security metadata.
        wall_ms: The wall clock, in milliseconds.
        now: A monotonic clock, in seconds.
        nonce: Returns a fresh random string at each call.
        rules: The rules that map client certificates to users.
        oauth: Verifies OAuth tokens. None if no issuer is configured.
        session_ms: How long a password or OAuth login lasts at most before the connection must reauthenticate.
        observer: Called with each login's outcome.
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
        oauth: TokenVerifier | None = None,
        session_ms: int = 3_600_000,
        observer: Observer = lambda *_: None,
        starting: Callable[[], bool] = lambda: False,
        hide_metrics_while_starting: bool = False,
    ) -> None:
        self._view = view
        self.wall_ms = wall_ms
        self._now = now
        self._nonce = nonce
        self._rules = rules
        self._oauth = oauth
        self._observer = observer
        self._starting = starting
        self._hide_metrics_while_starting = hide_metrics_while_starting
        self._attempts = LoginBackoff()
        self._fingerprint_key = secrets.token_bytes(32)
        self._password_checks = ClientQueue("logins", max_wait_ms=MAX_PASSWORD_WAIT_MS)
        self._verified: dict[bytes, ScramCredential] = {}
        """The credentials that plaintext passwords have matched, by fingerprint, oldest first."""
        self._key_waiters = 0
        self._cached_administrators: Administrators | None = None
        self._token_dates = TokenDates()
        self._certificate_warned_at = -math.inf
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
        return ResourceKind.CLUSTER not in self.hidden_kinds(session)

    def hidden_kinds(self, session: Session | None) -> list[ResourceKind]:
        """Return the kinds of monitored resources of which the session may not describe every one.

        Only the ACLs decide, so the result does not reveal whether a hidden resource exists.
        """
        principal, scopes = (session.principal, session.scopes) if session is not None else (ANONYMOUS, ())
        if scopes and not any(covers(scope, Operation.DESCRIBE) for scope in scopes):
            return [ResourceKind.CLUSTER, *_NAMED_KINDS]
        view = self._view()
        hidden = [it for it in _NAMED_KINDS if not allows_on_every_resource(view, principal, Operation.DESCRIBE, it)]
        sees_cluster = decide(view, principal, Operation.DESCRIBE, ResourceKind.CLUSTER, CLUSTER).allowed
        return hidden if sees_cluster else [ResourceKind.CLUSTER, *hidden]

    def operations_on(self, session: Session | None, kind: ResourceKind, name: str) -> list[Operation]:
        """Return the operations that the session may perform on a resource, whether or not that exists."""
        principal, scopes = (session.principal, session.scopes) if session is not None else (ANONYMOUS, ())
        allowed = allowed_operations(self._view(), principal, operations_of(kind), kind, name)
        return [it for it in allowed if not scopes or any(covers(scope, it) for scope in scopes)]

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
        previous = user.valid_previous(self.wall_ms())
        return (user,) if previous is None else (user, previous)

    def _credentials(self, name: str, algorithm: ScramHash = ScramHash.SHA_256) -> list[ScramCredential]:
        """Include an expired previous password, so that its repetition is recognized. `by_password` refuses it."""
        current = self._view().user(name)
        users = (current, current.previous) if current else ()
        return [credential for user in users if user and (credential := user.credential(algorithm))]

    def check_login_backoff(self, remote: str, name: str) -> None:
        """Raise `BrokerBusy` if too many recent attempts have failed."""
        wait = self._attempts.wait(remote, _truncate_name(name), self._now())
        if wait > 0:
            self._observer("paused", remote, self._reported_name(name))
            raise BrokerBusy(f"too many failed logins; retry in {wait:.0f} s")

    def failed(self, remote: str, name: str, max_delay: float = math.inf, fingerprint: bytes = b"") -> float:
        """Count a wrong password, and return the seconds by which to delay the response (`LoginBackoff.penalty`)."""
        self._attempts.failed(remote, _truncate_name(name), self._now(), fingerprint)
        self._observer("refused", remote, self._reported_name(name))
        return self._attempts.penalty(remote, _truncate_name(name), self._now(), max_delay)

    def _reported_name(self, name: str) -> str:
        """Return the name of a failed login for the audit log. It may be a secret in the wrong field."""
        if self._view().user(name) is not None:
            return name
        try:
            return mask(check_user_name(name))
        except InvalidName:
            return MASK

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
        ends_ms = self.wall_ms() + self.session_ms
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
            token = check_token(self._view(), text, self.wall_ms())
        except AuthenticationFailed:
            if self._starting():
                raise NotReady("the broker is starting and cannot verify the token yet; retry shortly") from None
            self._observer("refused", remote, "a token")
            raise
        self._observer("token", remote, token.principal)
        return _token_session(token)

    def by_certificate(self, remote: str, certificate: Mapping[str, Any] | None) -> Session | None:
        """Create a session for a client certificate. Return None if there is none or it maps to no existing user.

        Raises `AuthenticationFailed` if it has expired since the TLS handshake, or is revoked. Such a client must not
        continue as an anonymous one, because it would not notice that it has another identity.
        """
        name = certificate_user(certificate, self._rules) if certificate else None
        if certificate is None or name is None:
            return None
        user = self._view().user(name)
        if user is None:
            return None
        ends_ms = int(ssl.cert_time_to_seconds(certificate["notAfter"])) * 1000
        session = Session(user_principal(name), Credential.CERTIFICATE, name, user.created_ms, ends_ms=ends_ms)
        if reason := self.end_reason(session) or certificate_revocation(self._view(), name, certificate):
            self.report_refused_certificate(remote, reason, name)
            raise AuthenticationFailed(reason)
        self._observer("certificate", remote, name)
        return session

    def report_refused_certificate(self, remote: str, reason: str, name: str = "a certificate") -> None:
        """Audit and log a refused certificate. The log is rate limited, because such clients reconnect constantly."""
        self._observer("refused", remote, name, reason)
        if self._now() - self._certificate_warned_at >= _CERTIFICATE_WARNING_SECONDS:
            self._certificate_warned_at = self._now()
            _log.warning("login from %s (%s) refused: %s", remote, name, reason)

    # -- OAuth --------------------------------------------------------------------------------------------

    @property
    def accepts_oauth(self) -> bool:
        """Whether an issuer is configured."""
        return self._oauth is not None

    async def by_bearer(self, peer: Peer, text: str, acting_as: str = "") -> Session:
        """Create a session for a bearer token, which is an OAuth token or one of FlyQ's own.

        Failures are reported but not rate-limited. `acting_as` is SASL's authorization id, or empty.

        Raises:
            AuthenticationFailed: The token is refused, for the reason in the message.
            BrokerBusy: The token's key is unknown, and cannot be fetched now.
            NotReady: The broker may not have loaded the user yet.
        """
        if text.startswith("flyq_") or (self._oauth is None and not text.startswith("eyJ")):
            session = self.by_token(peer.remote, text)
            _check_acting_as(acting_as, session)
            return session
        token: VerifiedToken | None = None
        try:
            token = await self._verify_oauth(peer, text)
            session = self._oauth_session(token)
            _check_acting_as(acting_as, session)
        except AuthenticationFailed as error:
            self._report_refused_oauth(peer.remote, token, error)
            raise
        self._observer("oauth", peer.remote, token.user, _oauth_origin(token.issuer, token.subject))
        return session

    async def _verify_oauth(self, peer: Peer, text: str) -> VerifiedToken:
        if self._oauth is None:
            raise AuthenticationFailed("this broker accepts no OAuth tokens, because it has no [oauth] section")
        if not peer.is_confidential:
            raise AuthenticationFailed("an OAuth token is accepted only over TLS or from a loopback address")
        # A token whose key is known does not wait, so it passes even with a timeout of 0.
        max_wait = MAX_KEY_WAIT_MS / 1000 if self._key_waiters < MAX_KEY_WAITERS else 0
        self._key_waiters += 1
        try:
            async with asyncio.timeout(max_wait):
                return await self._oauth.verify(text)
        except TimeoutError:
            raise BrokerBusy("the token's key is unknown, and is still being fetched; retry with backoff") from None
        finally:
            self._key_waiters -= 1

    def _oauth_session(self, token: VerifiedToken) -> Session:
        name, user = token.user, self._view().user(token.user)
        revocation = self._token_dates.revocation(self._view(), token, self.wall_ms())
        if user is None:
            reason = f"the token is valid, but its user {name} does not exist; create it with `flyq admin users create`"
        elif token.is_name_from_token and self._administrators().is_superuser(name):
            reason = f"{name} is a superuser, so a rule in `principals` must spell out its name after `->`"
        elif token.is_name_from_token and self._administrators().is_administrator(name):
            reason = f"{name} may change users or ACLs, so a rule in `principals` must spell out its name after `->`"
        else:
            reason = revocation
        if user is not None and not reason:
            ends_ms = min(token.ends_ms, self.wall_ms() + self.session_ms)
            return Session(
                user_principal(name),
                Credential.OAUTH,
                name,
                user.created_ms,
                (),
                ends_ms,
                token.is_name_from_token,
                token.subject,
            )
        if self._starting():
            raise NotReady("the broker is starting and cannot verify the token's user yet; retry shortly")
        raise AuthenticationFailed(reason)

    def _report_refused_oauth(self, remote: str, token: VerifiedToken | None, error: AuthenticationFailed) -> None:
        # The text after a semicolon is advice or the current time, which would keep repeats from being merged.
        detail = error.message.partition(";")[0]
        if token is not None:
            detail += f", {_oauth_origin(token.issuer, token.subject)}"
        elif "issuer" in error.details:
            detail += f", {_oauth_origin(error.details['issuer'], error.details['subject'])}"
        self._observer("refused", remote, "an OAuth token" if token is None else token.user, detail)

    def _administrators(self) -> Administrators:
        view = self._view()
        if self._cached_administrators is None or self._cached_administrators.view is not view:
            self._cached_administrators = Administrators(view)
        return self._cached_administrators

    def _promotion(self, session: Session) -> str:
        """Return why a token may no longer supply the name of this session's user, or an empty string."""
        if self._administrators().is_superuser(session.name):
            return "the user has become a superuser"
        if self._administrators().is_administrator(session.name):
            return "the user has become an administrator of users or ACLs"
        return ""

    # -- cookies ------------------------------------------------------------------------------------------

    def cookie(self, session: Session) -> str:
        """Create a signed cookie that a browser sends instead of a password or token. Every broker accepts it."""
        text = f"{session.credential}:{session.name}:{self.wall_ms() + COOKIE_SECONDS * 1000}"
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
                # A broker whose clock was ahead has given the cookie a longer life than a new one gets.
                lasts_too_long = signed.ends_ms > self.wall_ms() + COOKIE_SECONDS * 1000 + CLOCK_TOLERANCE_MS
                return None if lasts_too_long or self.end_reason(signed) else signed
        return None

    def _sign(self, text: str, session: Session) -> str:
        """Sign a cookie with the cluster secret. A change of the credential invalidates the signature."""
        return hmac.digest(self._view().secret, _bytes(f"page:{text}:{session.proof!r}"), "sha256").hex()

    # -- session expiry -----------------------------------------------------------------------------------

    def lifetime_ms(self, session: Session) -> int:
        """Return the time within which a new session must reauthenticate. It is never 0, which means no limit."""
        return max(1, session.ends_ms - self.wall_ms()) if session.credential is Credential.OAUTH else self.session_ms

    def credential_expires_ms(self, session: Session) -> int:
        """Return when the session's certificate, API token or previous password expires, or else 0."""
        view = self._view()
        if session.credential is Credential.CERTIFICATE:
            return session.ends_ms
        if session.credential is Credential.TOKEN:
            token = view.token(session.name)
            return 0 if token is None else token.expires_ms
        user = view.user(session.name)
        return user.previous_expires_ms if user is not None and _has_previous_password(session, user) else 0

    def expires_ms(self, session: Session) -> int:
        """Return when `end_reason` ends a valid session although the metadata stays the same, or else 0."""
        return min(filter(None, (session.ends_ms, self.credential_expires_ms(session))), default=0)

    def token_created_ms(self, session: Session) -> int:
        """Return when the session's API token was created, or else 0."""
        token = self._view().token(session.name) if session.credential is Credential.TOKEN else None
        return 0 if token is None else token.created_ms

    def needs_reauthentication(self, session: Session) -> bool:
        """Return whether a password or OAuth session has ended only because its time is over."""
        if session.credential not in _RENEWABLE or not 0 < session.ends_ms <= self.wall_ms():
            return False
        return not self.end_reason(msgspec.structs.replace(session, ends_ms=0))

    def may_await_renewal(self, session: Session) -> bool:
        """Return whether a session that needs reauthentication may last while that is delayed.

        Its password is still valid, but an expired OAuth token must not be kept alive by a client that causes delays.
        """
        return session.credential is Credential.PASSWORD or self.wall_ms() < session.ends_ms + RENEWAL_GRACE_MS

    def end_reason(self, session: Session) -> str:
        """Return the reason why a session has ended, or an empty string if it is still valid."""
        view = self._view()
        if session.ends_ms and session.ends_ms <= self.wall_ms():
            return _CERTIFICATE_EXPIRED if session.credential is Credential.CERTIFICATE else "the session has expired"
        if session.credential is Credential.TOKEN:
            token = view.token(session.name)
            if token is None or token.hash != session.proof or is_expired(token, self.wall_ms()):
                return "the token is no longer valid"
            return "" if token.scopes == session.scopes else "the token's scopes have changed"
        user = view.user(session.name)
        if user is None:
            return "the user was deleted"
        current = user.changed_index if session.credential is Credential.PASSWORD else user.created_ms
        if current == session.proof:
            return self._promotion(session) if session.is_name_from_token else ""
        if _has_previous_password(session, user):
            return "" if user.valid_previous(self.wall_ms()) else "the previous password has expired"
        return "the credential was changed"


def _has_previous_password(session: Session, user: User) -> bool:
    if session.credential is not Credential.PASSWORD or user.previous is None:
        return False
    return user.previous.changed_index == session.proof


def _check_acting_as(acting_as: str, session: Session) -> None:
    if acting_as and user_principal(acting_as) != session.principal:
        raise AuthenticationFailed(f"the authorization id must be empty or name the token's user, {session.principal}")


def _oauth_origin(issuer: str, subject: str) -> str:
    return f"issuer {issuer}, sub {mask(subject)}"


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
