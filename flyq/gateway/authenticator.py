"""Authenticate HTTP requests by bearer token, login cookie or client certificate. The registry also takes Basic."""

from __future__ import annotations

import asyncio
import base64
from typing import cast

from aiohttp import web

from flyq.gateway.protocol import GatewayProtocol
from flyq.gateway.registry import is_registry
from flyq.gateway.upgrade import address_of, peer_of, session_of
from flyq.model.errors import AuthenticationFailed, NotAuthorized
from flyq.model.security import Session
from flyq.security.authn.logins import Logins
from flyq.security.authn.tokens import is_token

COOKIE = "flyq_login"


class HttpAuthenticator:
    """Authenticates each request separately. A session outlives its request only on an upgraded connection.

    A login may wait. That reorders nothing, because a connection handles one request at a time.
    """

    def __init__(self, logins: Logins) -> None:
        self._logins = logins

    async def authenticate(self, request: web.Request) -> None:
        """Authenticate the request, and store its session on the connection. That is None if it is anonymous.

        Raises the errors of `Logins.by_bearer` and `Logins.by_certificate`. An invalid cookie is ignored, so that the
        browser can still reach the login page.
        """
        protocol = cast(GatewayProtocol, request.protocol)
        protocol.session = None
        protocol.session = await self._session(request)

    def require_session(self, request: web.Request) -> None:
        """Raise `NotAuthorized` for an anonymous request if authentication is required."""
        if session_of(request) is None and self._logins.requires_login():
            raise NotAuthorized("authentication required: log in at /login or send a bearer token")

    async def _session(self, request: web.Request) -> Session | None:
        authorization = request.headers.get("Authorization")
        if authorization is not None:
            scheme, _, token = authorization.partition(" ")
            if scheme.lower() == "basic" and is_registry(request):
                return await self._by_basic(request, authorization)
            if scheme.lower() != "bearer":
                alternative = ", or Bearer and an OAuth token" if self._logins.accepts_oauth else ""
                raise AuthenticationFailed(f"the Authorization header must be Bearer flyq_ID_SECRET{alternative}")
            return await self._logins.by_bearer(peer_of(request), token.strip())
        cookie = request.cookies.get(COOKIE)
        session = self._logins.by_cookie(cookie) if cookie else None
        if session is not None or request.transport is None:
            return session
        return self._logins.by_certificate(address_of(request), request.transport.get_extra_info("peercert"))

    async def _by_basic(self, request: web.Request, authorization: str) -> Session:
        """The password may also be a token, which names its own user."""
        try:
            user, _, password = base64.b64decode(authorization[6:].strip(), validate=True).decode().partition(":")
        except ValueError:
            raise AuthenticationFailed("the Basic credentials are not USER:PASSWORD in UTF-8 and base64") from None
        peer = peer_of(request)
        if is_token(password):
            return self._logins.by_token(peer.remote, password)
        if not peer.is_confidential:
            raise AuthenticationFailed("a password is accepted only over TLS or from a loopback address")
        try:
            return await self._logins.by_plain_password(peer, user, password)
        except AuthenticationFailed:
            await asyncio.sleep(peer.login_delay)
            raise
