"""Download an identity provider's keys over HTTP."""

from __future__ import annotations

import asyncio
import re
import ssl
from urllib.parse import urlsplit

import aiohttp
import msgspec

from flyq.host.filesystem import FileSystem
from flyq.model.errors import ConfigError, NotAvailable
from flyq.net.https_requests import describe_failure, proxy_for, read_body
from flyq.security.authn.oauth import MAX_TOKEN_LENGTH, Provider, check_key_url, is_loopback_url, shown
from flyq.security.authn.signatures import KeySet, parse_key_set
from flyq.security.tls.port_tls import client_tls
from flyq.version import __version__

TIMEOUT_SECONDS = 5.0
_DISCOVERY_PATH = "/.well-known/openid-configuration"
# Kubernetes serves its keys only as the first of these types.
_HEADERS = {"Accept": "application/jwk-set+json, application/json", "User-Agent": f"flyq/{__version__}"}
_BEARER_TOKEN = re.compile(rb"[!-~]+")


class _Discovery(msgspec.Struct):
    issuer: str
    jwks_uri: str


def open_session() -> aiohttp.ClientSession:
    """Create a session for all downloads from one provider, so that they share a DNS lookup that hangs."""
    connector = aiohttp.TCPConnector(force_close=True)
    return aiohttp.ClientSession(connector=connector, headers=_HEADERS, cookie_jar=aiohttp.DummyCookieJar())


async def download_keys(session: aiohttp.ClientSession, fs: FileSystem, provider: Provider) -> KeySet:
    """Return the provider's keys, of which at least one is usable. Raises `NotAvailable`."""
    url = provider.jwks_url or provider.issuer.rstrip("/") + _DISCOVERY_PATH
    try:
        async with asyncio.timeout(TIMEOUT_SECONDS):
            bearer = await asyncio.to_thread(_read_bearer_token, fs, provider.token_file)
            content = await _get(session, url, provider.authority, bearer)
            if not provider.jwks_url:
                url = discovered_keys_url(content, provider.issuer)
                content = await _get(session, url, provider.authority)  # only configured URLs get the token
            return await asyncio.to_thread(parse_key_set, content)
    except (aiohttp.ClientError, OSError, ValueError, ConfigError) as error:
        cause = describe_failure(error, TIMEOUT_SECONDS, "check the setting authority")
        raise NotAvailable(f"{shown(url)}: {cause}") from None


def discovered_keys_url(content: bytes, issuer: str) -> str:
    """Return the `jwks_uri` of the issuer's discovery document. Raises `ValueError`."""
    try:
        document = msgspec.json.decode(content, type=_Discovery)
    except (msgspec.DecodeError, ValueError, RecursionError):
        raise ValueError("the response is not a discovery document with issuer and jwks_uri") from None
    if document.issuer != issuer:
        raise ValueError(f"it names the issuer '{shown(document.issuer)}'; the setting issuer must be exactly that")
    try:
        check_key_url(document.jwks_uri)
    except ConfigError as error:
        raise ValueError(f"its jwks_uri {error.message}") from None
    if is_loopback_url(document.jwks_uri) and not is_loopback_url(issuer):
        raise ValueError("its jwks_uri is a loopback address; set jwks_url")
    return document.jwks_uri


async def _get(session: aiohttp.ClientSession, url: str, authority: str, bearer: str = "") -> bytes:
    tls: ssl.SSLContext | bool = True
    if urlsplit(url).scheme == "https":
        tls = await asyncio.to_thread(client_tls, authority)  # the CA file may have been replaced
    headers = {"Authorization": f"Bearer {bearer}"} if bearer else {}
    async with session.get(url, headers=headers, ssl=tls, proxy=proxy_for(url), allow_redirects=False) as response:
        if response.status != 200:
            advice = "; redirects are not followed" if 300 <= response.status < 400 else ""
            raise ValueError(f"the response has the status {response.status}{advice}")
        return await read_body(response)


def _read_bearer_token(fs: FileSystem, path: str) -> str:
    if not path:
        return ""
    try:
        token = fs.read_bytes(path, limit=MAX_TOKEN_LENGTH).strip()
    except OSError as error:
        raise ConfigError(f"token_file {path} cannot be read: {error.strerror or error}") from None
    if not _BEARER_TOKEN.fullmatch(token):
        raise ConfigError(f"token_file {path} must contain a token, and nothing else")
    return token.decode()
