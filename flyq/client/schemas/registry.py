"""An HTTP client for Confluent's REST API. It keeps no connection, so any event loop may use it."""

from __future__ import annotations

import asyncio
import base64
import re
from collections.abc import Mapping
from ssl import SSLContext
from typing import Any
from urllib.parse import quote, unquote, urlencode, urlsplit

import aiohttp
import msgspec
from yarl import URL

from flyq.client.cluster.access import ClusterAccess
from flyq.client.cluster.cluster import Cluster
from flyq.client.cluster.connector import ClientConnector
from flyq.model.errors import (
    AuthenticationFailed,
    BrokerUnreachable,
    FlyqError,
    InvalidSchema,
    NotAuthorized,
    NotRegistered,
    RegistryRefused,
    RegistryUnavailable,
    UsageError,
)
from flyq.net.https_requests import describe_failure, proxy_for
from flyq.security.authn.oauth import is_loopback_url

CONTENT_TYPE = "application/vnd.schemaregistry.v1+json"
DEFAULT_TIMEOUT = 30.0
_CONNECT_SECONDS = 5.0
_FIRST_PAUSE, _MAX_PAUSE = 0.05, 1.0
_NO_REGISTRY = "no_registry"
_TRUST_ADVICE = "pass the CA that has signed it"
_ERRORS: dict[int, type[FlyqError]] = {401: AuthenticationFailed, 403: NotAuthorized, 42201: InvalidSchema}


def subject_path(subject: str) -> str:
    return f"/subjects/{quote(subject, safe='')}"


class Registry:
    """A registry at comma-separated URLs, which may contain a user and password. Raises `UsageError`."""

    def __init__(self, urls: str, ssl: SSLContext | None = None, timeout: float = DEFAULT_TIMEOUT) -> None:
        self.timeout = timeout
        self._ssl = ssl
        self._authorizations = dict(_split_url(url.strip()) for url in urls.split(",")) if urls else {}
        self._last_used = ""

    def _urls(self) -> list[str]:
        return list(self._authorizations)

    async def request(
        self, method: str, path: str, body: Any = None, params: Mapping[str, str] | None = None, *, retry: bool = True
    ) -> Any:
        """Return the response's JSON. `path` is already quoted. Each URL is tried, with `retry` until `timeout`.

        Raises:
            RegistryUnavailable: The outcome is unknown.
            NotRegistered: The registry confirms that the subject, version, schema or setting does not exist.
            FlyqError: `AuthenticationFailed`, `NotAuthorized`, `InvalidSchema`, or else `RegistryRefused`. Like
                `NotRegistered`, they have the detail `error_code`.
        """
        target = f"{path}?{urlencode(params)}" if params else path
        loop, pause = asyncio.get_running_loop(), _FIRST_PAUSE
        deadline = loop.time() + self.timeout
        failures: dict[str, FlyqError] = {}
        while True:
            urls = sorted(self._urls(), key=lambda url: url != self._last_used)
            for url in urls:
                # A server that hangs leaves time for the others.
                seconds = min(deadline - loop.time(), self.timeout / min(len(urls), 3))
                if seconds <= 0:
                    break
                try:
                    result = await self._attempt(url, method, target, body, seconds)
                except (RegistryUnavailable, BrokerUnreachable) as error:  # the latter from a source of tokens
                    failures[url] = error
                else:
                    self._last_used = url
                    return result
            is_absent = all(_NO_REGISTRY in error.details for error in failures.values())
            if is_absent or not retry or loop.time() + pause >= deadline:
                causes = "; ".join(f"{url}: {error.message}" for url, error in list(failures.items())[:3])
                raise RegistryUnavailable(f"the schema registry is unavailable: {causes}")
            await asyncio.sleep(pause)
            pause = min(2 * pause, _MAX_PAUSE)

    async def _attempt(self, url: str, method: str, target: str, body: Any, seconds: float) -> Any:
        return await _exchange(method, url + target, body, self._authorizations[url], self._ssl, seconds)


class ClusterRegistry(Registry):
    """The registry of a client's brokers, with its login and TLS settings."""

    def __init__(self, access: ClusterAccess) -> None:
        assert isinstance(access.connector, ClientConnector)
        super().__init__("", timeout=access.connector.settings.request_timeout_ms / 1000)
        self._addresses = access.addresses
        self._connector = access.connector

    def _urls(self) -> list[str]:
        scheme = "https" if self._connector.uses_tls else "http"
        urls = [f"{scheme}://{address}/registry" for address in self._addresses()]
        local = [url for url in urls if is_loopback_url(url)]
        has_secret = self._connector.login.user or self._connector.login.tokens
        return local if scheme == "http" and has_secret and local else urls

    async def _attempt(self, url: str, method: str, target: str, body: Any, seconds: float) -> Any:
        login, ssl = self._connector.login, await self._connector.tls_context()

        async def send(authorization: str) -> Any:
            # As on the native protocol, only FlyQ's own tokens may cross a network in clear.
            if authorization and not (ssl or is_loopback_url(url) or authorization.startswith("Bearer flyq_")):
                raise AuthenticationFailed(
                    f"the login was not sent to {url}, because HTTP would expose it; enable TLS, or use a FlyQ token"
                )
            return await _exchange(method, url + target, body, authorization, ssl, seconds, is_broker=True)

        if login.tokens is None:
            return await login.secrets.use(lambda password, _: send(_basic(login.user, password) if login.user else ""))
        token = await login.tokens.get(seconds)
        try:
            return await send(f"Bearer {token}")
        except AuthenticationFailed:
            login.tokens.discard(token)
            raise


def registry_of(cluster: Cluster) -> Registry:
    """Return the registry of a connected client, as in `registry_of(client._require_open_cluster())`."""
    return ClusterRegistry(cluster.access)


def _split_url(url: str) -> tuple[str, str]:
    """Return a URL without its user and password, and their `Authorization` header."""
    try:
        parts = urlsplit(url)
        is_valid = parts.scheme in ("http", "https") and parts.hostname and parts.port != 0
    except ValueError:
        is_valid = False
    if not is_valid or parts.query or parts.fragment or re.search(r"[^!-~]", url):
        raise UsageError(
            "a registry's URL looks like https://HOST:PORT/PATH or https://USER:PASSWORD@HOST, with special characters "
            "percent-encoded"
        )
    user, password = unquote(parts.username or ""), unquote(parts.password or "")
    base = f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}{parts.path.rstrip('/')}"
    return base, _basic(user, password) if user or password else ""


def _basic(user: str, password: str) -> str:
    return "Basic " + base64.b64encode(f"{user}:{password}".encode()).decode()


async def _exchange(
    method: str,
    url: str,
    body: Any,
    authorization: str,
    ssl: SSLContext | None,
    seconds: float,
    is_broker: bool = False,
) -> Any:
    headers = {"Accept": f"{CONTENT_TYPE}, application/json", "Content-Type": CONTENT_TYPE}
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
                proxy=None if is_broker or url.startswith("http:") else proxy_for(url),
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
        raise RegistryUnavailable(f"no schema registry answers there (HTTP status {status})", {_NO_REGISTRY: True})
    raise (NotRegistered if status == 404 else _ERRORS.get(code, RegistryRefused))(message, details)
