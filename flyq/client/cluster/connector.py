"""Opens a client's connections, each with the credentials that are current."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from functools import partial
from ssl import SSLContext

from flyq.client.cluster.bootstrap import Address
from flyq.client.cluster.connection import Connection, Connector
from flyq.client.cluster.hedging import AllFailed, hedge
from flyq.client.cluster.login import MAX_BACKOFF_SECONDS, LoginBackoff, open_connection
from flyq.client.credentials.login import Login
from flyq.client.settings import ClientSettings
from flyq.host.clock import boot_time
from flyq.host.reloading import Reloading
from flyq.model.errors import BrokerUnreachable, FlyqError
from flyq.model.messages.core import MetadataRequest, MetadataResponse
from flyq.net.advice import PYTHON
from flyq.net.client import ClientConnection
from flyq.net.refusals import LOGIN_REFUSED, is_refusal
from flyq.protocol import apis
from flyq.security.tls.port_tls import client_tls, reloading_tls

_MAX_TOKEN_BACKOFF_SECONDS = 8.0
"""The backoff for a source whose next token may be accepted. A refused token causes no lockout."""
_HEDGE_SECONDS = 1.0


class ClientConnector:
    """The `Connector` of all of a client's connections, in any thread. Tests replace the network with `connector`.

    Attributes:
        advice: How error messages name the settings.
        retries_refusals: Whether refused credentials are a retriable error, with which callers wait as for a broker.
        was_refused: Set whenever a broker refuses a login or ends a session.
    """

    def __init__(
        self, settings: ClientSettings, ssl: SSLContext | str | bool | None, login: Login, connector: Connector | None
    ) -> None:
        self.advice = PYTHON
        self.retries_refusals = False
        self.was_refused = False
        self._settings = settings
        self._ssl = ssl
        self._tls: Reloading[SSLContext] | None = None
        self._login = login
        max_seconds = _MAX_TOKEN_BACKOFF_SECONDS if login.obtains_tokens else MAX_BACKOFF_SECONDS
        self._backoff = LoginBackoff(connector or self._open, boot_time, self._credentials, max_seconds)

    async def start(self) -> None:
        """Read the credential files for the first time. Raises `ConfigError`."""
        if ssl := self._ssl:
            if isinstance(ssl, str | bool):
                ssl = await asyncio.to_thread(client_tls, ssl if isinstance(ssl, str) else "")
            self._tls = reloading_tls(ssl)
        await self._login.secret()

    async def __call__(self, address: Address) -> Connection:
        try:
            return await self._backoff(address)
        except FlyqError as error:
            if is_refusal(error):
                self.was_refused = True
                if self.retries_refusals:
                    raise BrokerUnreachable(error.message, {LOGIN_REFUSED: True}) from None
            raise

    async def find_refusal(self, addresses: Iterable[Address]) -> FlyqError | None:
        """Log in on new connections. Return the reason if the credentials are refused and no broker accepts them."""
        try:
            await hedge([partial(self._try_login, address) for address in addresses], _HEDGE_SECONDS)
        except AllFailed as failed:
            return next(filter(is_refusal, failed.errors), None)
        self._backoff.reset()
        return None

    async def _try_login(self, address: Address) -> None:
        connection = await self._open(address, max_failure_delay_ms=0)
        try:
            # A certificate that belongs to no user opens an anonymous connection, so only a request shows the result.
            seconds = self._settings.connect_timeout_ms / 1000
            await connection.call(apis.METADATA, MetadataRequest(topics=[]), MetadataResponse, timeout=seconds)
        finally:
            connection.abort()

    async def _context(self) -> SSLContext | None:
        return None if self._tls is None else await self._tls.current()

    async def _credentials(self) -> object:
        return await self._context(), await self._login.secret()

    async def _open(self, address: Address, max_failure_delay_ms: int | None = None) -> ClientConnection:
        connection = await open_connection(
            address,
            self._login,
            client_id=self._settings.client_id,
            ssl=await self._context(),
            timeout=self._settings.connect_timeout_ms / 1000,
            advice=self.advice,
            max_failure_delay_ms=max_failure_delay_ms,
        )
        connection.closed.add_done_callback(lambda _: self._on_closed(connection))
        return connection

    def _on_closed(self, connection: ClientConnection) -> None:
        if connection.was_refused:
            self.was_refused = True
