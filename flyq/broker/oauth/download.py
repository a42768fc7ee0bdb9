"""Download an identity provider's keys over HTTP."""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import re
import ssl
import urllib.request
from urllib.parse import urlsplit

import aiohttp
import msgspec

from flyq.host.filesystem import FileSystem
from flyq.model.errors import ConfigError, NotAvailable
from flyq.model.limits import MIB
from flyq.security.authn.oauth import MAX_TOKEN_LENGTH, Provider, check_key_url, is_loopback_url, shown
from flyq.security.authn.signatures import KeySet, parse_key_set
from flyq.security.tls.port_tls import client_tls
from flyq.version import __version__

TIMEOUT_SECONDS = 5.0
MAX_RESPONSE_BYTES = MIB
_DISCOVERY_PATH = "/.well-known/openid-configuration"
# Kubernetes serves its keys only as the first of these types.
_HEADERS = {"Accept": "application/jwk-set+json, application/json", "User-Agent": f"flyq/{__version__}"}
_BEARER_TOKEN = re.compile(rb"[!-~]+")


class _Discovery(msgspec.Struct):
    issuer: str
    jwks_uri: str


def open_session() -> aiohttp.ClientSession:
    """Create a session for all downloads from one provider, so that they share a DNS lookup that hangs.

    aiohttp's `trust_env` is not used for proxies, because it would also send the passwords in `~/.netrc`.
    """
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
        raise NotAvailable(f"{shown(url)}: {_cause(error)}") from None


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


def proxy_for(url: str) -> str | None:
    """Return the proxy that `HTTPS_PROXY` and `NO_PROXY` select for a key URL. Loopback is always reached directly."""
    proxies, parts = urllib.request.getproxies_environment(), urlsplit(url)
    if "https" not in proxies or is_loopback_url(url) or urllib.request.proxy_bypass(parts.netloc):
        return None
    # Python ignores networks in NO_PROXY, which is how Kubernetes clusters exclude their API server.
    for entry in proxies.get("no", "").split(","):
        with contextlib.suppress(ValueError):
            if ipaddress.ip_address(parts.hostname or "") in ipaddress.ip_network(entry.strip(), strict=False):
                return None
    return proxies["https"] if "://" in proxies["https"] else f"http://{proxies['https']}"


async def _get(session: aiohttp.ClientSession, url: str, authority: str, bearer: str = "") -> bytes:
    tls: ssl.SSLContext | bool = True
    if urlsplit(url).scheme == "https":
        tls = await asyncio.to_thread(client_tls, authority)  # the CA file may have been replaced
    headers = {"Authorization": f"Bearer {bearer}"} if bearer else {}
    async with session.get(url, headers=headers, ssl=tls, proxy=proxy_for(url), allow_redirects=False) as response:
        if response.status != 200:
            advice = "; redirects are not followed" if 300 <= response.status < 400 else ""
            raise ValueError(f"the response has the status {response.status}{advice}")
        content = bytearray()
        async for chunk in response.content.iter_any():
            content += chunk
            if len(content) > MAX_RESPONSE_BYTES:
                raise ValueError("the response is larger than 1 MiB")
        return bytes(content)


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


def _cause(error: Exception) -> str:
    """Describe an error. The text of some aiohttp errors is avoided, because it can contain the proxy's password."""
    match error:
        case aiohttp.ClientConnectorCertificateError():
            return f"its certificate is refused ({error.certificate_error}); check the setting authority"
        case aiohttp.ClientConnectorError():
            return (
                f"cannot connect to {shown(error.host)}:{error.port}: {error.strerror or 'the connection was closed'}"
            )
        case aiohttp.ClientHttpProxyError():
            return f"the proxy has responded with the status {error.status}"
        case aiohttp.ClientResponseError() | aiohttp.ClientPayloadError():
            return "the response is incomplete or not valid HTTP"
        case aiohttp.InvalidURL():
            return "this URL or the one in HTTPS_PROXY is invalid"
        case aiohttp.ServerDisconnectedError():
            return "the connection was closed without a response"
        case TimeoutError():
            return f"the download took longer than {TIMEOUT_SECONDS:g} s"
    return str(error) or type(error).__name__
