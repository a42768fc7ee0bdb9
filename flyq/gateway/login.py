"""`/login`: exchange a password or token for an HttpOnly, SameSite session cookie."""

from __future__ import annotations

import asyncio
import html
from functools import partial

from aiohttp import web

from flyq.gateway.authenticator import COOKIE
from flyq.gateway.upgrade import address_of, is_lost
from flyq.model.errors import AuthenticationFailed, BrokerBusy, InvalidRequest
from flyq.model.limits import KIB
from flyq.model.request import Peer
from flyq.security.authn.logins import COOKIE_SECONDS, Logins

_POLICY = ("default-src 'none'", "style-src 'unsafe-inline'", "form-action 'self'", "frame-ancestors 'none'")
_HEADERS = {
    "Cache-Control": "no-store",
    "Content-Security-Policy": "; ".join(_POLICY),
    "Referrer-Policy": "same-origin",  # with no-referrer, browsers post `Origin: null`, which is refused
    "X-Content-Type-Options": "nosniff",
}
_HEADING = """<!doctype html>
<html lang="en">
<meta charset="utf-8">
<meta name="viewport" content="width=device-width">
<title>FlyQ: log in</title>
<style>
:root { color-scheme: light dark }
body { font: 16px system-ui; max-width: 20rem; margin: 15vh auto; padding: 1rem }
label, input, button { display: block; width: 100%%; box-sizing: border-box }
input, button { font: inherit; padding: .5rem; margin: .3rem 0 1rem }
</style>
<h1>FlyQ</h1>
<p role="alert">%s</p>
"""
# Without an `action`, the fragment of the URL is kept. It holds the page that the user wanted to open.
_FORM = """<form method="post">
<label>User <input name="user" value="{user}" autocomplete="username"{user_focus}></label>
<label>Password, or token (leave User empty)
<input name="password" type="password" autocomplete="current-password" required{password_focus}></label>
<button>Log in</button>
</form>
"""


class LoginPage:
    """GET shows the form, and POST submits it. A successful login redirects to `home`."""

    def __init__(self, logins: Logins, home: str) -> None:
        self._logins = logins
        self._home = home

    def routes(self) -> list[web.RouteDef]:
        return [web.get("/login", self.form), web.post("/login", self.submit)]

    async def form(self, _: web.Request) -> web.Response:
        return _page("", 200, _form(""))

    async def submit(self, request: web.Request) -> web.Response:
        """Set the cookie and redirect to `home`, or show the form again with the error."""
        # Only UTF-8 is accepted, because other charsets can be slow to decode and would block the event loop.
        charset = (request.charset or "utf-8").lower()
        if request.content_type != "application/x-www-form-urlencoded" or charset != "utf-8":
            raise InvalidRequest("expected the form submitted by the login page")
        try:
            fields = await request.post()
        except (UnicodeDecodeError, ConnectionError, web.RequestPayloadError):
            raise InvalidRequest("the form is incomplete or malformed") from None
        user, password = (str(fields.get(name, ""))[: 4 * KIB] for name in ("user", "password"))
        try:
            cookie = await self._cookie(request, user.strip(), password)
        except (AuthenticationFailed, BrokerBusy) as error:
            return _page(error.message, 401, _form(user))
        response = web.Response(status=303, headers={**_HEADERS, "Location": self._home})
        secure = request.transport is not None and request.transport.get_extra_info("sslcontext") is not None
        response.set_cookie(COOKIE, cookie, max_age=COOKIE_SECONDS, httponly=True, samesite="Strict", secure=secure)
        return response

    async def _cookie(self, request: web.Request, user: str, password: str) -> str:
        logins, remote = self._logins, address_of(request)
        if not user:
            return logins.cookie(logins.by_token(remote, password.strip()))
        peer = Peer(remote=remote, is_lost=partial(is_lost, request))
        try:
            return logins.cookie(await logins.by_plain_password(peer, user, password))
        except AuthenticationFailed:
            await asyncio.sleep(peer.login_delay)
            raise


def _form(user: str) -> str:
    """After a failure, the user's name is kept, and the password has the focus."""
    user_focus, password_focus = ("", " autofocus") if user else (" autofocus", "")
    return _FORM.format(user=html.escape(user), user_focus=user_focus, password_focus=password_focus)


def _page(message: str, status: int, form: str) -> web.Response:
    text = f"{_HEADING % html.escape(message)}{form}</html>\n"
    return web.Response(text=text, status=status, content_type="text/html", headers=_HEADERS)


def refusal_page(reason: str) -> web.Response:
    """Explain a refused header or certificate. The form would not help, because the browser would send that again."""
    return _page(reason, 401, form="")


def wants_html(request: web.Request) -> bool:
    """Whether this is a browser's request for a page."""
    return "text/html" in request.headers.get("Accept", "") and request.method == "GET"
