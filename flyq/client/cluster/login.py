"""Authenticates each connection with a password or token, and reauthenticates long-lived connections.

Passwords use SCRAM-SHA-256, which also authenticates the broker. Over TLS, channel binding prevents relay attacks.

Failed logins are retried with backoff. Brokers throttle repeated failures by address and user, so a client that kept
retrying an old password would lock out other clients that have the new one.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable
from ssl import SSLContext
from typing import NamedTuple

from flyq.client.cluster.bootstrap import Address
from flyq.client.cluster.connection import Connection, Connector
from flyq.host.tasks import start_loop
from flyq.model.errors import AuthenticationFailed, ConnectionLost, FlyqError, UsageError
from flyq.model.messages.authenticate import SCRAM, SCRAM_PLUS, AuthenticateRequest, AuthenticateResponse
from flyq.net.advice import PYTHON, Advice
from flyq.net.client import ClientConnection
from flyq.protocol.apis import AUTHENTICATE
from flyq.security.authn.scram import ScramClient
from flyq.security.tls.port_tls import endpoint_binding

_REAUTHENTICATION_FRACTION = 0.8
"""The fraction of the session lifetime after which the client reauthenticates."""

_MAX_FAILURE_DELAY_MS = 25_000
"""How long a broker may delay its response to a repeated wrong password."""

INITIAL_BACKOFF_SECONDS = 1.0
MAX_BACKOFF_SECONDS = 600.0


class Login:
    """Credentials: a user and password, a token, or none. Any other combination raises `UsageError`."""

    def __init__(self, user: str = "", password: str = "", token: str = "") -> None:
        if bool(user) != bool(password) or (user and token):
            raise UsageError("pass either both user and password, or a token, or no credentials")
        self.user = user
        self.password = password
        self.token = token

    def __repr__(self) -> str:
        return f"Login({self.user or ('a token' if self.token else 'anonymous')})"


async def open_connection(
    address: Address, login: Login, *, client_id: str, ssl: SSLContext | None, timeout: float, advice: Advice = PYTHON
) -> ClientConnection:
    """Connect and authenticate, allowing `timeout` seconds for each step, plus the broker's delay of a failed login.

    Raises `AuthenticationFailed` and the errors of `ClientConnection.open`.
    """
    connection = await ClientConnection.open(
        address.host, address.port, client_id=client_id, ssl=ssl, token=login.token, timeout=timeout, advice=advice
    )
    if not login.user:
        return connection
    try:
        seconds = await _scram_login(connection, login, timeout)
    except BaseException:
        connection.abort()
        raise
    reauthentication = start_loop(
        "flyq-login", _reauthenticate, connection, login, seconds, timeout, on_failure=lambda _: connection.abort()
    )
    connection.closed.add_done_callback(lambda _: reauthentication.cancel())
    return connection


async def _scram_login(connection: ClientConnection, login: Login, timeout: float) -> float:
    """Authenticate with SCRAM and return the session lifetime in seconds."""
    certificate = connection.certificate
    binding = None if certificate is None else endpoint_binding(certificate)
    mechanism = SCRAM if binding is None else SCRAM_PLUS
    scram = ScramClient(login.user, login.password, secrets.token_urlsafe(24), binding)

    async def exchange(data: bytes, max_delay_ms: int = 0) -> AuthenticateResponse:
        message = AuthenticateRequest(mechanism, data, max_delay_ms, scram.fingerprint)
        return await connection.call(AUTHENTICATE, message, AuthenticateResponse, timeout=timeout + max_delay_ms / 1000)

    response = await exchange(scram.first())
    response = await exchange(await asyncio.to_thread(scram.final, response.data), _MAX_FAILURE_DELAY_MS)
    scram.check(response.data)
    return response.session_ms / 1000


async def _reauthenticate(connection: ClientConnection, login: Login, seconds: float, timeout: float) -> None:
    """Reauthenticate before each session expires.

    A failure only aborts the connection. If the credentials were rejected, the next connection attempt reports that.

    A response can wait behind throttled requests, and an abandoned SCRAM exchange cannot be restarted on the same
    connection. The timeout for each step of the exchange is therefore at least the session lifetime.
    """
    while True:
        await asyncio.sleep(seconds * _REAUTHENTICATION_FRACTION)
        try:
            seconds = await _scram_login(connection, login, max(timeout, seconds))
        except ConnectionLost:
            return
        except FlyqError:
            connection.abort()
            return


class _LoginFailure(NamedTuple):
    message: str
    attempts: int
    retry_at: float


class LoginBackoff:
    """Wraps a connector to back off from an address after an authentication failure.

    One instance is shared by all of a client's connections, in any thread. During the backoff, an attempt to connect
    to the address raises its last authentication error again.
    """

    def __init__(self, connector: Connector, clock: Callable[[], float]) -> None:
        """`clock` returns monotonic seconds."""
        self._connector = connector
        self._clock = clock
        self._failures: dict[Address, _LoginFailure] = {}

    async def __call__(self, address: Address) -> Connection:
        last_failure = self._failures.get(address)
        if last_failure is not None:
            if self._clock() < last_failure.retry_at:
                raise AuthenticationFailed(last_failure.message)
            # Until this attempt ends, other attempts to connect to the address fail as they do during the backoff.
            self._failures[address] = last_failure._replace(retry_at=float("inf"))
        try:
            connection = await self._connector(address)
        except AuthenticationFailed as error:
            attempts = 1 if last_failure is None else last_failure.attempts + 1
            delay = min(MAX_BACKOFF_SECONDS, INITIAL_BACKOFF_SECONDS * 2.0 ** min(attempts - 1, 20))
            self._failures[address] = _LoginFailure(error.message, attempts, self._clock() + delay)
            raise
        except BaseException:
            if last_failure is not None:
                self._failures[address] = last_failure
            raise
        self._failures.pop(address, None)
        return connection
