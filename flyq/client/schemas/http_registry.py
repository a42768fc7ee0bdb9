"""A schema registry at a URL, with Confluent's REST API."""

from __future__ import annotations

import base64
import re
from ssl import SSLContext
from typing import Any
from urllib.parse import quote, unquote, urlencode, urlsplit

import aiohttp
import msgspec
from yarl import URL

from flyq.client.decoder_outages import NO_REGISTRY
from flyq.client.schemas.registry import MAX_SERVERS_PER_TIMEOUT, Registry, Request, unavailable
from flyq.model.errors import (
    AuthenticationFailed,
    FlyqError,
    InvalidSchema,
    NotAuthorized,
    NotRegistered,
    RegistryRefused,
    RegistryUnavailable,
    UsageError,
)
from flyq.model.messages.registry import LATEST, DescribeSchemasRequest, Query, RegisterSchemaRequest
from flyq.net.https_requests import describe_failure, proxy_for

_CONTENT_TYPE = "application/vnd.schemaregistry.v1+json"
_TIMEOUT_SECONDS = 30.0
_CONNECT_SECONDS = 5.0
_TRUST_ADVICE = "pass ssl= with the CA that has signed it"
_ERRORS: dict[int, type[FlyqError]] = {401: AuthenticationFailed, 403: NotAuthorized, 42201: InvalidSchema}


class HttpRegistry(Registry):
    """`urls` are separated by commas, and may contain a user and password. Raises `UsageError`."""

    def __init__(self, urls: str, ssl: SSLContext | None = None) -> None:
        self.timeout = _TIMEOUT_SECONDS
        self._ssl = ssl
        self._authorizations = dict(_split_url(url.strip()) for url in urls.split(","))
        self._last_used = ""

    async def _ask_each(self, request: Request, body: Any) -> Any:
        method, target = "GET" if body is None else "POST", _path(request) + _query_string(request)
        seconds = self.timeout / min(len(self._authorizations), MAX_SERVERS_PER_TIMEOUT)
        failures: dict[str, FlyqError] = {}
        for url in sorted(self._authorizations, key=lambda url: url != self._last_used):
            try:
                result = await _exchange(method, url + target, body, self._authorizations[url], self._ssl, seconds)
            except RegistryUnavailable as error:
                failures[url] = error
            else:
                self._last_used = url
                return result
        raise unavailable(failures)


def _path(request: Request) -> str:
    """Return the route of a request that a method of `Registry` makes. Commands use only their brokers' registry."""
    subject = f"/subjects/{quote(request.subject or '', safe='')}"
    match request:
        case RegisterSchemaRequest():
            return f"{subject}/versions"
        case DescribeSchemasRequest(query=Query.LOOKUP):
            return subject
        case DescribeSchemasRequest(query=Query.VERSION):
            return f"{subject}/versions/{'latest' if request.version == LATEST else request.version}"
        case DescribeSchemasRequest(query=Query.SCHEMA):
            return f"/schemas/guids/{request.guid}" if request.guid else f"/schemas/ids/{request.schema_id}"
        case DescribeSchemasRequest(query=Query.SCHEMAS | Query.SUBJECTS):
            return f"/{request.query}"
    raise UsageError(f"a registry at a URL has no route for {request}")


def _query_string(request: Request) -> str:
    if not isinstance(request, DescribeSchemasRequest):
        return ""
    flags = {"deleted": request.deleted, "exact": request.exact, "topLevel": request.top_level}
    params = {name: "true" for name, is_set in flags.items() if is_set}
    if request.prefix:
        params["subjectPrefix"] = request.prefix
    return f"?{urlencode(params)}" if params else ""


def _split_url(url: str) -> tuple[str, str]:
    """Return a URL without its user and password, and their `Authorization` header."""
    try:
        parts = urlsplit(url)
        is_valid = parts.scheme in ("http", "https") and parts.hostname and parts.port != 0
    except ValueError:
        is_valid = False
    if not is_valid or parts.query or parts.fragment or re.search(r"[^!-~]", url):
        raise UsageError(
            "registry must be a URL such as https://HOST:PORT/PATH; percent-encode special characters in its password"
        )
    user, password = unquote(parts.username or ""), unquote(parts.password or "")
    base = f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}{parts.path.rstrip('/')}"
    return base, "Basic " + base64.b64encode(f"{user}:{password}".encode()).decode() if user or password else ""


async def _exchange(
    method: str, url: str, body: Any, authorization: str, ssl: SSLContext | None, seconds: float
) -> Any:
    headers = {"Accept": f"{_CONTENT_TYPE}, application/json", "Content-Type": _CONTENT_TYPE}
    if authorization:
        headers["Authorization"] = authorization
    timeout = aiohttp.ClientTimeout(total=seconds, sock_connect=_CONNECT_SECONDS)
    try:
        async with (
            aiohttp.ClientSession(timeout=timeout, headers=headers) as session,
            session.request(
                method,
                URL(url, encoded=True),
                data=None if body is None else msgspec.json.encode(body),
                ssl=ssl or True,
                proxy=None if url.startswith("http:") else proxy_for(url),
                allow_redirects=False,
            ) as response,
        ):
            return _result(response.status, await response.read())
    except TimeoutError:
        raise RegistryUnavailable("no response in time") from None
    except (aiohttp.ClientError, OSError) as error:
        raise RegistryUnavailable(describe_failure(error, seconds, _TRUST_ADVICE)) from None


def _result(status: int, content: bytes) -> Any:
    try:
        document = msgspec.json.decode(content)
    except (ValueError, RecursionError):
        document = None
    if 200 <= status < 300 and (document is not None or not content):
        return document
    fields = document if isinstance(document, dict) else {}
    code = fields["error_code"] if type(fields.get("error_code")) is int else None
    message = str(fields.get("message") or f"HTTP status {status}")
    if status in (408, 429) or status >= 500:
        raise RegistryUnavailable(message)
    details = {"error_code": code or status}
    if status in (401, 403):
        raise _ERRORS[status](f"the schema registry refuses the request: {message}", details)
    # A proxy, a wrong path or a broker of an earlier release answers 404 too, which says nothing about the schema.
    if code is None or status < 400 or (status == 404 and code // 100 != 404):
        raise RegistryUnavailable(f"no schema registry answers there (HTTP status {status})", {NO_REGISTRY: True})
    raise (NotRegistered if status == 404 else _ERRORS.get(code, RegistryRefused))(message, details)
