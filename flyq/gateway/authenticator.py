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
    """Asked before every request; what it finds counts for that request alone, but for an upgraded connection."""

    def __init__(self, logins: Logins) -> None:
        self._logins = logins

    def note(self, request: web.Request) -> Session | None:
        """Keep the session with the request; None = a stranger. Raises `AuthenticationFailed` for a token that is not
        valid; a cookie that is not is as good as none, its owner has to see the login page."""
        protocol = cast(GatewayProtocol, request.protocol)
        protocol.session = None
        protocol.session = session = self._session(request)
        return session

    def known(self, request: web.Request) -> Session | None:
        """The same, and raises `NotAuthorized` for a stranger where strangers have no business."""
        session = self.note(request)
        if session is None and self._logins.asks():
            raise NotAuthorized("authentication required: log in at /login or send a bearer token")
        return session

    def _session(self, request: web.Request) -> Session | None:
        shown = request.headers.get("Authorization")
        if shown is not None:
            scheme, _, token = shown.partition(" ")
            if scheme.lower() != "bearer":
                raise AuthenticationFailed("the Authorization header must be Bearer flyq_ID_SECRET")
            return self._logins.by_token(address_of(request), token.strip())
        cookie = request.cookies.get(COOKIE)
        session = self._logins.by_cookie(cookie) if cookie else None
        if session is not None or request.transport is None:
            return session
        return self._logins.by_certificate(address_of(request), request.transport.get_extra_info("peercert"))
