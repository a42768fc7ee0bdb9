"""Obtains tokens from an OAuth provider with the client credentials grant (RFC 6749, 4.4)."""

from __future__ import annotations

import asyncio
import base64
import logging
import math
from collections.abc import Callable
from contextlib import suppress
from ssl import SSLContext
from typing import Any, NamedTuple
from urllib.parse import quote_plus, urlencode, urlsplit

import msgspec

from flyq.client.credentials.tokens import token_problem, unavailable
from flyq.host.clock import boot_time
from flyq.host.concurrency.daemon_executor import DaemonExecutor
from flyq.host.concurrency.shared_call import SharedCall
from flyq.host.concurrency.threads import new_event_loop
from flyq.host.reloading import Reloading
from flyq.model.errors import AuthenticationFailed, FlyqError
from flyq.model.masking import MASK
from flyq.model.names import terminal_text
from flyq.security.authn.oauth import check_key_url
from flyq.security.tls.port_tls import client_tls

_log = logging.getLogger("flyq.client")

REQUEST_SECONDS = 5.0
RETRY_SECONDS = 1.0
"""The time for which a failure is reused, so that a client's many connections do not overload the provider."""
_DEFAULT_LIFETIME_SECONDS = 60.0
"""Assumed if neither the response nor the token gives a lifetime."""
_TEMPORARY_ERRORS = frozenset(("temporarily_unavailable", "server_error"))
_REFUSALS = frozenset(
    (
        "invalid_request",
        "invalid_client",
        "invalid_grant",
        "invalid_scope",
        "unauthorized_client",
        "unsupported_grant_type",
    )
)
"""The error codes of RFC 6749, 5.2."""


class _Token(NamedTuple):
    text: str
    renew_at: float
    expires_at: float


class _Failure(NamedTuple):
    error: FlyqError
    retry_at: float


class TokenEndpoint:
    """Caches each token for half its life, and uses the other half while the provider gives no new one.

    Args:
        url: The token endpoint. Raises `ConfigError` unless it uses HTTPS or is on loopback.
        client_id: The OAuth client's ID.
        secret: Its secret.
        scope: The scope to request, or "" for the provider's default.
        parameters: Further parameters of the request, form-encoded.
        encode_first: Whether the ID and the secret are first sent form-encoded, or as they are.
        tls: Verifies the provider. By default, the system's CAs do.
        clock: Returns monotonic seconds.
    """

    def __init__(
        self,
        url: str,
        client_id: str,
        secret: Reloading[str],
        scope: str = "",
        *,
        parameters: str = "",
        encode_first: bool = True,
        tls: SSLContext | None = None,
        clock: Callable[[], float] = boot_time,
    ) -> None:
        check_key_url(url)
        self._url = url
        self._client_id = client_id
        self._secret = secret
        form = urlencode({"grant_type": "client_credentials"} | ({"scope": scope} if scope else {}))
        self._form = f"{form}&{parameters}" if parameters else form
        self._encode_first = encode_first
        self._accepted = ""
        self._tls = tls
        self._clock = clock
        self._token: _Token | None = None
        self._failure: _Failure | None = None
        self._call = SharedCall("flyq-token", self._renew)

    async def get(self, timeout: float) -> str:
        """Return a current token. The request has its own time limit, `REQUEST_SECONDS`."""
        if (token := self._token) is not None and self._clock() < token.renew_at:
            return token.text
        try:
            return await self._call.result()
        except FlyqError:
            if (token := self._token) is None or self._clock() >= token.expires_at:
                raise
            return token.text

    def discard(self, token: str) -> None:
        if self._token is not None and self._token.text == token:
            self._token = None

    def _renew(self) -> str:
        """Runs in a thread with its own event loop, because the loop of the first caller may block or close."""
        if (token := self._token) is not None and self._clock() < token.renew_at:
            return token.text  # another call has just ended
        if (failure := self._failure) is not None and self._clock() < failure.retry_at:
            raise type(failure.error)(failure.error.message, failure.error.details)
        try:
            with asyncio.Runner(loop_factory=new_event_loop) as runner:
                executor = DaemonExecutor(1, "flyq-token-lookup")  # a standard one cannot be used at exit
                runner.get_loop().set_default_executor(executor)
                token = self._token = runner.run(self._secret.use(self._fetch))
        except Exception as cause:
            error = cause if isinstance(cause, FlyqError) else unavailable(f"{self._url}: {cause!r}")
            if failure is None and self._token is not None:
                _log.warning("the token could not be renewed, and is used until it expires: %s", error.message)
            self._failure = _Failure(error, self._clock() + RETRY_SECONDS)
            raise error from None
        self._failure = None
        return token.text

    async def _fetch(self, secret: str, _is_new: bool) -> _Token:
        """RFC 6749, 2.3.1 form-encodes the ID and the secret, but not every provider decodes them, so try both."""
        encoded, plain = f"{quote_plus(self._client_id)}:{quote_plus(secret)}", f"{self._client_id}:{secret}"
        forms = [encoded, plain] if self._encode_first else [plain, encoded]
        if plain == encoded or ":" in self._client_id:
            forms = [encoded]
        refusals = []
        for credentials in forms:
            began = self._clock()
            status, body = await self._post(credentials)
            if credentials not in (encoded, self._accepted) and "%" in plain and status in (400, 500):
                continue  # a provider that decodes may fail on this text, which is not an outage
            try:
                text, seconds = parse_response(self._url, status, body, secret)
            except AuthenticationFailed as error:
                refusals.append(error.message)
            else:
                self._accepted, self._encode_first = credentials, credentials == encoded
                return _Token(text, began + seconds / 2, began + seconds)
        raise AuthenticationFailed("; with their other encoding, ".join(dict.fromkeys(refusals)))

    async def _post(self, credentials: str) -> tuple[int, bytes]:
        # Imported late, because other clients do not need aiohttp.
        import aiohttp

        from flyq.net.https_requests import describe_failure, proxy_for, read_body

        headers = {
            "Authorization": f"Basic {base64.b64encode(credentials.encode()).decode()}",
            "Content-Type": "application/x-www-form-urlencoded",
            "Accept": "application/json",
        }
        if self._tls is None and urlsplit(self._url).scheme == "https":
            self._tls = client_tls()
        proxy = proxy_for(self._url)
        try:
            async with asyncio.timeout(REQUEST_SECONDS), aiohttp.ClientSession() as session:
                request = session.post(
                    self._url,
                    data=self._form,
                    headers=headers,
                    allow_redirects=False,
                    proxy=proxy,
                    ssl=self._tls or True,
                )
                async with request as response:
                    return response.status, await read_body(response)
        except (aiohttp.ClientError, OSError, ValueError) as error:
            cause = describe_failure(error, REQUEST_SECONDS, "name its CA file in SSL_CERT_FILE")
            raise unavailable(f"{self._url}: {cause}") from None


def parse_response(url: str, status: int, body: bytes, secret: str) -> tuple[str, float]:
    """Return the token and its lifetime in seconds. Raises `AuthenticationFailed`, or the error of `unavailable`."""
    fields = _json_object(body)
    errors = _errors(fields)
    if status != 200 or (errors and not fields.get("access_token")):
        reason = ": ".join(errors[:2]).replace(quote_plus(secret), MASK).replace(secret, MASK)
        reason = terminal_text(reason[:300]) or f"HTTP status {status}"
        # Without OAuth's field or one of its codes, the response may come from a proxy or a rate limit.
        is_oauth = bool(fields.get("error")) or not _REFUSALS.isdisjoint(errors)
        is_refusal = is_oauth and status in (200, 400, 403) and _TEMPORARY_ERRORS.isdisjoint(errors)
        if is_refusal or status == 401:
            raise AuthenticationFailed(f"{url} refused the client credentials: {reason}")
        hint = "; redirects are not followed, so give the final URL" if 300 <= status < 400 else ""
        raise unavailable(f"{url} responded with {reason}{hint}")
    token = fields.get("access_token")
    if not isinstance(token, str):
        raise unavailable(f"the response of {url} has no access_token; check that this is the token endpoint")
    if problem := token_problem(token):
        raise unavailable(f"the token from {url} {problem}")
    return token, _lifetime(fields, token)


def _errors(fields: dict[str, Any]) -> list[str]:
    """Return the values of OAuth's error fields, or else of the provider's own, such as Okta's `errorCode`."""
    names = ("error", "error_description") if fields.get("error") else fields
    return [str(fields[name]) for name in names if name.lower().startswith("error") and fields.get(name)]


def _lifetime(fields: dict[str, Any], token: str) -> float:
    """Use only differences of the provider's times, so that a wrong local clock has no effect."""
    if seconds := _positive(fields.get("expires_in")):
        return seconds
    claims: dict[str, Any] = {}
    with suppress(IndexError, ValueError):
        claims = _json_object(base64.b64decode(token.split(".")[1].replace("-", "+").replace("_", "/") + "=="))
    issued, expires = _positive(claims.get("iat")), _positive(claims.get("exp"))
    return expires - issued if 0 < issued < expires else _DEFAULT_LIFETIME_SECONDS


def _positive(value: Any) -> float:
    """Return a positive number, which some providers send as a string, or else 0."""
    with suppress(TypeError, ValueError, OverflowError):
        if 0 < float(value) < math.inf:
            return float(value)
    return 0.0


def _json_object(data: bytes) -> dict[str, Any]:
    try:
        return msgspec.json.decode(data, type=dict[str, Any])
    except (msgspec.DecodeError, ValueError, RecursionError):
        return {}
