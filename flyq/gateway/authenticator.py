"""Authenticate HTTP requests by bearer token, login cookie or client certificate."""

from __future__ import annotations

from typing import cast

from aiohttp import web

from flyq.gateway.protocol import GatewayProtocol
from flyq.gateway.upgrade import address_of
from flyq.model.errors import AuthenticationFailed, NotAuthorized
from flyq.model.security import Session
from flyq.security.authn.logins import Logins

COOKIE = "flyq_login"


class HttpAuthenticator:
    """Authenticates each request separately. A session outlives its request only on an upgraded connection."""

    def __init__(self, logins: Logins) -> None:
        self._logins = logins

    def authenticate(self, request: web.Request) -> Session | None:
        """Authenticate the request, and store its session on the connection. Return None if it is anonymous.

        Raises `AuthenticationFailed` for an invalid token. An invalid cookie is ignored, so that the browser can still
        reach the login page.
        """
        protocol = cast(GatewayProtocol, request.protocol)
        protocol.session = None
        protocol.session = session = self._session(request)
        return session

    def require_session(self, request: web.Request) -> Session | None:
        """Like `authenticate`, but raise `NotAuthorized` for an anonymous request if authentication is required."""
        session = self.authenticate(request)
        if session is None and self._logins.requires_login():
            raise NotAuthorized("authentication required: log in at /login or send a bearer token")
        return session

    def _session(self, request: web.Request) -> Session | None:
        authorization = request.headers.get("Authorization")
        if authorization is not None:
            scheme, _, token = authorization.partition(" ")
            if scheme.lower() != "bearer":
                raise AuthenticationFailed("the Authorization header must be Bearer flyq_ID_SECRET")
            return self._logins.by_token(address_of(request), token.strip())
        cookie = request.cookies.get(COOKIE)
        session = self._logins.by_cookie(cookie) if cookie else None
        if session is not None or request.transport is None:
            return session
        return self._logins.by_certificate(address_of(request), request.transport.get_extra_info("peercert"))
