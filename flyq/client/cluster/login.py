"""Authenticates each connection with a password or token, and reauthenticates long-lived connections.

Passwords use SCRAM-SHA-256, which also authenticates the broker. Over TLS, channel binding prevents relay attacks.
FlyQ's own tokens are sent with the HTTP upgrade, and those of an OAuth provider with OAUTHBEARER.

Failed logins are retried with backoff. Brokers throttle repeated failures by address and user, so a client that kept
retrying an old password would lock out other clients that have the new one.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from ssl import SSLContext
from typing import NamedTuple

from flyq.client.cluster.bootstrap import Address
from flyq.client.cluster.connection import Connection, Connector
from flyq.client.credentials.login import Login as Login
from flyq.client.credentials.tokens import StoredToken, TokenSource, bearer_message, checked_token
from flyq.host.clock import boot_time
from flyq.host.concurrency.own_thread import in_own_thread
from flyq.host.concurrency.tasks import start_loop
from flyq.model.errors import AuthenticationFailed, ConnectionLost, FlyqError, RequestTimedOut
from flyq.model.messages.authenticate import OAUTHBEARER, SCRAM, SCRAM_PLUS, AuthenticateRequest, AuthenticateResponse
from flyq.net.advice import PYTHON, Advice
from flyq.net.client import ClientConnection
from flyq.protocol.apis import AUTHENTICATE
from flyq.security.authn.scram import ScramClient
from flyq.security.tls.port_tls import endpoint_binding

_REAUTHENTICATION_FRACTION = 0.8
"""The fraction of the session lifetime after which the client reauthenticates."""

_MAX_FAILURE_DELAY_MS = 25_000
"""How long a broker may delay its response to a repeated wrong password."""
_KEY_FETCH_SECONDS = 8.0
"""How long a broker may wait for a provider's keys during a login."""
_MIN_RENEWAL_SECONDS, _MAX_RETRY_SECONDS = 0.25, 10.0
_OWN_TOKEN_PREFIX = "flyq_"

INITIAL_BACKOFF_SECONDS = 1.0
MAX_BACKOFF_SECONDS = 600.0


async def open_connection(
    address: Address,
    login: Login,
    *,
    client_id: str,
    ssl: SSLContext | None,
    timeout: float,
    advice: Advice = PYTHON,
    max_failure_delay_ms: int | None = None,
) -> ClientConnection:
    """Connect and authenticate, allowing `timeout` seconds for each step, plus the broker's delay of a failed login.

    Raises `AuthenticationFailed`, and the errors of `TokenSource.get` and `ClientConnection.open`.
    """
    dial = partial(
        ClientConnection.open, address.host, address.port, client_id=client_id, ssl=ssl, timeout=timeout, advice=advice
    )

    async def open_with(secret: str, is_new: bool = False) -> ClientConnection:
        token = "" if login.tokens is None else checked_token(secret)
        own_token = token if token.startswith(_OWN_TOKEN_PREFIX) else ""
        connection = await dial(token=own_token)
        if own_token or not (token or login.user):
            return connection
        try:
            if login.tokens is None:
                delay_ms = 0 if is_new else max_failure_delay_ms  # a delay would hold up the accepted password
                seconds = await _scram_login(connection, login.user, secret, timeout, delay_ms)
                renew = partial(_reauthenticate, connection, login, password=secret_for_renewal)
            else:
                _check_oauth_is_possible(connection, advice)
                seconds = await _oauth_login(connection, token, timeout)
                source = login.tokens if login.obtains_tokens else StoredToken(secret_for_renewal)
                renew = partial(renew_token, connection, source)
        except BaseException:
            connection.abort()
            raise
        renewal = start_loop("flyq-login", renew, seconds, timeout, on_failure=lambda _: connection.abort())
        connection.closed.add_done_callback(lambda _: renewal.cancel())
        return connection

    async def secret_for_renewal() -> str:
        """Try a new secret on another connection first, because a refusal would close the one that is in use."""
        if (secret := await login.secret()) != login.secrets.accepted:
            with suppress(FlyqError):
                (await login.secrets.use(open_with)).abort()
                return login.secrets.accepted
        return secret

    if login.refused_tokens is not None:
        return await login.refused_tokens.log_in(open_with, timeout)
    return await login.secrets.use(open_with)


def _check_oauth_is_possible(connection: ClientConnection, advice: Advice) -> None:
    if not connection.is_confidential:
        raise AuthenticationFailed(
            f"the token was not sent to {connection.address}, because OAuth needs TLS beyond loopback; enable TLS on "
            f"the broker, and {advice.tls}"
        )


async def _oauth_login(connection: ClientConnection, token: str, timeout: float) -> float:
    """Authenticate with OAUTHBEARER and return the session lifetime in seconds."""
    request = AuthenticateRequest(OAUTHBEARER, bearer_message(token))
    response = await connection.call(AUTHENTICATE, request, AuthenticateResponse, timeout=timeout + _KEY_FETCH_SECONDS)
    connection.principal = response.principal
    return response.session_ms / 1000


async def renew_token(connection: ClientConnection, tokens: TokenSource, seconds: float, timeout: float) -> None:
    """Log in with a current token before each session ends. A renewal that may yet succeed is retried until then.

    A source that still has the old token gives ever shorter sessions, so the wait has a minimum. At the end of a
    session, the broker completes the requests that it has received, and closes the connection.
    """
    ends_at, wait = boot_time() + seconds, seconds * _REAUTHENTICATION_FRACTION
    while True:
        await asyncio.sleep(max(wait, _MIN_RENEWAL_SECONDS))
        wait = min((ends_at - boot_time()) / 3, _MAX_RETRY_SECONDS)
        try:
            token = await tokens.get(timeout)
        except FlyqError:
            continue  # if the cause outlasts the session, the next connection attempt reports it
        if token.startswith(_OWN_TOKEN_PREFIX):
            continue  # only a new connection can use it
        try:
            seconds = await _oauth_login(connection, token, max(timeout, seconds))
        except ConnectionLost:
            return
        except FlyqError as error:
            if isinstance(error, AuthenticationFailed):
                tokens.discard(token)
            if isinstance(error, RequestTimedOut) or not error.retriable:
                connection.abort()
                return
        else:
            ends_at, wait = boot_time() + seconds, seconds * _REAUTHENTICATION_FRACTION


async def _scram_login(
    connection: ClientConnection, user: str, password: str, timeout: float, max_failure_delay_ms: int | None = None
) -> float:
    """Authenticate with SCRAM and return the session lifetime in seconds."""
    certificate = connection.certificate
    binding = None if certificate is None else endpoint_binding(certificate)
    mechanism = SCRAM if binding is None else SCRAM_PLUS
    scram = ScramClient(user, password, secrets.token_urlsafe(24), binding)

    async def exchange(data: bytes, max_delay_ms: int = 0) -> AuthenticateResponse:
        message = AuthenticateRequest(mechanism, data, max_delay_ms, scram.fingerprint)
        return await connection.call(AUTHENTICATE, message, AuthenticateResponse, timeout=timeout + max_delay_ms / 1000)

    response = await exchange(scram.first())
    proof = await in_own_thread(scram.final, response.data)
    response = await exchange(proof, _MAX_FAILURE_DELAY_MS if max_failure_delay_ms is None else max_failure_delay_ms)
    scram.check(response.data)
    connection.principal = response.principal
    return response.session_ms / 1000


async def _reauthenticate(
    connection: ClientConnection,
    login: Login,
    seconds: float,
    timeout: float,
    password: Callable[[], Awaitable[str]] | None = None,
) -> None:
    """Reauthenticate before each session expires, with the result of `password` or else the current password.

    A failure only aborts the connection. If the credentials were rejected, the next connection attempt reports that.

    A response can wait behind throttled requests, and an abandoned SCRAM exchange cannot be restarted on the same
    connection. The timeout for each step of the exchange is therefore at least the session lifetime.
    """
    while True:
        await asyncio.sleep(seconds * _REAUTHENTICATION_FRACTION)
        try:
            seconds = await _scram_login(
                connection, login.user, await (password or login.secret)(), max(timeout, seconds)
            )
        except ConnectionLost:
            return
        except FlyqError:
            connection.abort()
            return


class _LoginFailure(NamedTuple):
    message: str
    attempts: int
    retry_at: float
    credentials: object


class LoginBackoff:
    """Wraps a connector to back off from an address after an authentication failure.

    One instance is shared by all of a client's connections, in any thread. During the backoff, an attempt to connect
    to the address raises its last authentication error again, unless the credentials have changed since.
    """

    def __init__(
        self,
        connector: Connector,
        clock: Callable[[], float],
        credentials: Callable[[], Awaitable[object]] | None = None,
        max_seconds: float = MAX_BACKOFF_SECONDS,
    ) -> None:
        """`clock` returns monotonic seconds, and `credentials` a value that changes with the credentials."""
        self._credentials = credentials
        self._max_seconds = max_seconds
        self._connector = connector
        self._clock = clock
        self._failures: dict[Address, _LoginFailure] = {}

    def reset(self) -> None:
        """End the backoff, because a broker has accepted the credentials."""
        self._failures.clear()

    async def __call__(self, address: Address) -> Connection:
        credentials = None if self._credentials is None else await self._credentials()
        last_failure = self._failures.get(address)
        if last_failure is not None and last_failure.credentials != credentials:
            last_failure = None
        if last_failure is not None:
            if self._clock() < last_failure.retry_at:
                raise AuthenticationFailed(last_failure.message)
            # Until this attempt ends, other attempts to connect to the address fail as they do during the backoff.
            self._failures[address] = last_failure._replace(retry_at=float("inf"))
        try:
            connection = await self._connector(address)
        except AuthenticationFailed as error:
            attempts = 1 if last_failure is None else last_failure.attempts + 1
            delay = min(self._max_seconds, INITIAL_BACKOFF_SECONDS * 2.0 ** min(attempts - 1, 20))
            self._failures[address] = _LoginFailure(error.message, attempts, self._clock() + delay, credentials)
            raise
        except BaseException:
            if last_failure is not None:
                self._failures[address] = last_failure
            raise
        self._failures.pop(address, None)
        return connection
