"""`/v1/session` says who is logged in, `/v1/permissions` what they may do, and `/logout` removes the login cookie."""

from __future__ import annotations

from functools import partial
from typing import Any
from urllib.parse import unquote_to_bytes

from aiohttp import web

from flyq.gateway.authenticator import COOKIE
from flyq.gateway.responses import json_response
from flyq.gateway.upgrade import session_of
from flyq.model.security import USER_PREFIX, Credential, ResourceKind, resource_name
from flyq.security.authn.logins import Logins
from flyq.security.authz.authorizer import operations_of


def session_routes(logins: Logins | None) -> list[web.RouteDef]:
    return [
        web.get("/v1/session", partial(_describe, logins)),
        web.get("/v1/permissions/{kind:topic|group|transactional_id}/{name:[^/]+}", partial(_permissions, logins)),
        web.post("/logout", _log_out),
    ]


async def _describe(logins: Logins | None, request: web.Request) -> web.Response:
    session = session_of(request)
    document: dict[str, Any] = {"user": None, "credential": None, "can_log_out": False}
    if session is not None:
        has_cookie = "Authorization" not in request.headers and session.credential is not Credential.CERTIFICATE
        user = session.principal.removeprefix(USER_PREFIX)
        document = {"user": user, "credential": session.credential, "can_log_out": has_cookie}
    if logins is not None and (hidden := logins.hidden_kinds(session)):
        document["hidden"] = hidden
    return json_response(document)


async def _permissions(logins: Logins | None, request: web.Request) -> web.Response:
    kind = ResourceKind(request.match_info["kind"])
    name = resource_name(unquote_to_bytes(request.rel_url.raw_path.rsplit("/", 1)[1]))
    operations = operations_of(kind) if logins is None else logins.operations_on(session_of(request), kind, name)
    return json_response({"operations": operations})


async def _log_out(request: web.Request) -> web.Response:
    response = web.Response(status=204, headers={"Cache-Control": "no-store"})
    response.del_cookie(COOKIE)
    return response
