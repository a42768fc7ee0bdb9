"""Authenticates each connection with a password or token, and reauthenticates long-lived connections.

Passwords use SCRAM-SHA-256, which also authenticates the broker. Over TLS, channel binding prevents relay attacks.
"""

from __future__ import annotations

import asyncio
import secrets
from ssl import SSLContext

from flyq.client.cluster.bootstrap import Address
from flyq.model.errors import ConnectionLost, FlyqError, RequestTimedOut, UsageError
from flyq.model.messages.authenticate import SCRAM, SCRAM_PLUS, AuthenticateRequest, AuthenticateResponse
from flyq.net.client import ClientConnection
from flyq.protocol.apis import AUTHENTICATE
from flyq.security.authn.scram import ScramClient
from flyq.security.tls.port_tls import endpoint_binding

_AGAIN = 0.8
"""Of the time that the broker allows: then the client logs in again."""


class Login:
    """What a client shows: a user with a password, a token, or nothing. Raises `UsageError` for half of it."""

    def __init__(self, user: str = "", password: str = "", token: str = "") -> None:
        if bool(user) != bool(password) or (user and token):
            raise UsageError("pass either both user and password, or a token, or no credentials")
        self.user = user
        self.password = password
        self.token = token

    def __repr__(self) -> str:
        return f"Login({self.user or ('a token' if self.token else 'anonymous')})"


async def open_connection(
    address: Address, login: Login, *, client_id: str, ssl: SSLContext | None, timeout: float
) -> ClientConnection:
    """Connect and log in, within about `timeout` seconds. Raises as `ClientConnection.open`, and
    `AuthenticationFailed`."""
    connection = await ClientConnection.open(
        address.host, address.port, client_id=client_id, ssl=ssl, token=login.token, timeout=timeout
    )
    if not login.user:
        return connection
    try:
        seconds = await _scram_login(connection, login, timeout)
    except BaseException:
        connection.abort()
        raise
    staying = asyncio.get_running_loop().create_task(
        _reauthenticate(connection, login, seconds, timeout), name="flyq-login"
    )
    connection.closed.add_done_callback(lambda _: staying.cancel())
    return connection


async def _scram_login(connection: ClientConnection, login: Login, timeout: float) -> float:
    """Authenticate with SCRAM and return the session lifetime in seconds."""
    certificate = connection.certificate
    binding = None if certificate is None else endpoint_binding(certificate)
    mechanism = SCRAM if binding is None else SCRAM_PLUS
    scram = ScramClient(login.user, login.password, secrets.token_urlsafe(24), binding)

    async def say(data: bytes) -> AuthenticateResponse:
        message = AuthenticateRequest(mechanism, data)
        return await connection.call(AUTHENTICATE, message, AuthenticateResponse, timeout=timeout)

    answer = await say(scram.first())
    answer = await say(await asyncio.to_thread(scram.final, answer.data))
    scram.check(answer.data)
    return answer.session_ms / 1000


async def _reauthenticate(connection: ClientConnection, login: Login, seconds: float, timeout: float) -> None:
    """Log in again before the time is over. When that fails the connection ends, and the next one says why."""
    while True:
        await asyncio.sleep(seconds * _AGAIN)
        try:
            seconds = await _scram_login(connection, login, timeout)
        except (ConnectionLost, RequestTimedOut):
            return
        except FlyqError:
            connection.abort()
            return
