"""`/v1/session` says who is logged in, and `/logout` removes the login cookie."""

from __future__ import annotations

from aiohttp import web

from flyq.gateway.authenticator import COOKIE
from flyq.gateway.responses import json_response
from flyq.gateway.upgrade import session_of
from flyq.model.security import USER_PREFIX, Credential


def session_routes() -> list[web.RouteDef]:
    return [web.get("/v1/session", _describe), web.post("/logout", _log_out)]


async def _describe(request: web.Request) -> web.Response:
    session = session_of(request)
    if session is None:
        return json_response({"user": None, "credential": None, "can_log_out": False})
    has_cookie = "Authorization" not in request.headers and session.credential is not Credential.CERTIFICATE
    user = session.principal.removeprefix(USER_PREFIX)
    return json_response({"user": user, "credential": session.credential, "can_log_out": has_cookie})


async def _log_out(request: web.Request) -> web.Response:
    response = web.Response(status=204, headers={"Cache-Control": "no-store"})
    response.del_cookie(COOKIE)
    return response
