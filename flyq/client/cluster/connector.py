"""Opens a client's connections, each with the credentials that are current."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from math import inf
from ssl import SSLContext

from flyq.client.cluster.bootstrap import Address
from flyq.client.cluster.connection import Connection, Connector
from flyq.client.cluster.hedging import AllFailed, hedge
from flyq.client.cluster.login import MAX_BACKOFF_SECONDS, LoginBackoff, open_connection
from flyq.client.credentials.login import Login
from flyq.client.events import log
from flyq.client.settings import ClientSettings
from flyq.host.clock import boot_time
from flyq.host.concurrency.own_thread import in_own_thread
from flyq.host.reloading import Reloading
from flyq.model.errors import AuthenticationFailed, BrokerUnreachable, FlyqError, may_be_written
from flyq.model.messages.core import MetadataRequest, MetadataResponse
from flyq.model.security import ANONYMOUS
from flyq.net.advice import PYTHON
from flyq.net.client import ClientConnection
from flyq.net.refusals import CLOSED_AFTER_TLS, LOGIN_REFUSED, is_refusal
from flyq.protocol import apis
from flyq.security.tls.port_tls import client_tls, reloading_tls

_MAX_TOKEN_BACKOFF_SECONDS = 8.0
"""The backoff for a source whose next token may be accepted. A refused token causes no lockout."""
_HEDGE_SECONDS = 1.0
_CHANGE_RETRY_SECONDS = (0.2, 0.8, 2.0)
"""The pauses between refused logins while the client's own change of its password reaches the brokers."""


class ClientConnector:
    """The `Connector` of all of a client's connections, in any thread. Tests replace the network with `connector`.

    Attributes:
        advice: How error messages name the settings.
        retries_refusals: Whether refused credentials are a retriable error, with which callers wait as for a broker.
        was_refused: Set whenever a broker refuses a login or ends a session.
        has_changed_password: Whether the client has changed its own password.
    """

    def __init__(
        self, settings: ClientSettings, ssl: SSLContext | str | bool | None, login: Login, connector: Connector | None
    ) -> None:
        self.advice = PYTHON
        self.retries_refusals = False
        self.was_refused = False
        self.has_changed_password = False
        self._changing_until = -inf
        self._principal = ""
        self._settings = settings
        self._ssl = ssl
        self._tls: Reloading[SSLContext] | None = None
        self._login = login
        max_seconds = _MAX_TOKEN_BACKOFF_SECONDS if login.obtains_tokens else MAX_BACKOFF_SECONDS
        self._backoff = LoginBackoff(connector or self._open_despite_change, boot_time, self._credentials, max_seconds)

    async def start(self) -> None:
        """Read the credential files for the first time. Raises `ConfigError`."""
        if ssl := self._ssl:
            if isinstance(ssl, str | bool):
                ssl = await in_own_thread(client_tls, ssl if isinstance(ssl, str) else "")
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

    def uses_password_of(self, user: str) -> bool:
        return self._login.tokens is None and self._login.user == user

    @contextmanager
    def changing_password(self, password: str) -> Iterator[None]:
        """Log in with `password` once the block has sent it to the cluster. If the outcome is unknown, try both."""
        self._changing_until = inf
        try:
            yield
        except BaseException as error:
            if not isinstance(error, FlyqError) or may_be_written(error):
                self._login.secrets.replace(password, is_accepted=False)
            raise
        else:
            self._login.secrets.replace(password, is_accepted=True)
            self.has_changed_password = True
        finally:
            self._changing_until = boot_time() + sum(_CHANGE_RETRY_SECONDS)

    async def _try_login(self, address: Address) -> None:
        connection = await self._open(address, max_failure_delay_ms=0)
        await self._confirm_login(connection)
        connection.abort()

    async def _confirm_login(self, connection: ClientConnection) -> None:
        """A certificate that belongs to no user opens an anonymous connection, so only a request shows the result."""
        try:
            seconds = self._settings.connect_timeout_ms / 1000
            await connection.call(apis.METADATA, MetadataRequest(topics=[]), MetadataResponse, timeout=seconds)
        except BaseException:
            connection.abort()
            raise

    async def _context(self) -> SSLContext | None:
        return None if self._tls is None else await self._tls.current()

    async def _credentials(self) -> object:
        return await self._context(), await self._login.secret()

    async def _open_despite_change(self, address: Address) -> ClientConnection:
        for seconds in _CHANGE_RETRY_SECONDS:
            try:
                return await self._open(address, 0 if boot_time() < self._changing_until else None)
            except AuthenticationFailed:
                if boot_time() >= self._changing_until:
                    raise
            await asyncio.sleep(seconds)
        return await self._open(address, 0)

    async def _open(self, address: Address, max_failure_delay_ms: int | None = None) -> ClientConnection:
        async def open_with(context: SSLContext | None, is_new: bool = False) -> ClientConnection:
            connection = await open_connection(
                address,
                self._login,
                client_id=self._settings.client_id,
                ssl=context,
                timeout=self._settings.connect_timeout_ms / 1000,
                advice=self.advice,
                max_failure_delay_ms=max_failure_delay_ms,
            )
            if is_new and connection.principal in ("", ANONYMOUS):
                await self._confirm_login(connection)
            return connection

        connection = await (open_with(None) if self._tls is None else self._tls.use(open_with, _is_context_refused))
        connection.closed.add_done_callback(lambda _: self._on_closed(connection))
        previous, self._principal = self._principal, connection.principal or self._principal
        if previous not in ("", ANONYMOUS, self._principal):
            log.warning("the client's credentials now log in as %s instead of %s", self._principal, previous)
        return connection

    def _on_closed(self, connection: ClientConnection) -> None:
        if connection.was_refused:
            self.was_refused = True


def _is_context_refused(error: FlyqError, is_new: bool) -> bool:
    if "certificate_rejected" in error.details:
        return not is_new  # the earlier context must not restore the trust in a CA that was removed from the file
    return is_refusal(error) or CLOSED_AFTER_TLS in error.details
