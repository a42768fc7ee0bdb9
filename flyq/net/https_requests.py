"""What requests to an identity provider share, in brokers and clients: proxies, limits and error messages."""

from __future__ import annotations

import contextlib
import ipaddress
import urllib.request
from urllib.parse import urlsplit

import aiohttp

from flyq.model.limits import MIB
from flyq.security.authn.oauth import is_loopback_url, shown

MAX_RESPONSE_BYTES = MIB


def proxy_for(url: str) -> str | None:
    """Return the proxy that `HTTPS_PROXY` and `NO_PROXY` select for a URL. Loopback is always reached directly.

    aiohttp's `trust_env` is not used instead, because it would also send the passwords in `~/.netrc`.
    """
    proxies, parts = urllib.request.getproxies_environment(), urlsplit(url)
    if "https" not in proxies or is_loopback_url(url) or urllib.request.proxy_bypass(parts.netloc):
        return None
    # Python ignores networks in NO_PROXY, which is how Kubernetes clusters exclude their API server.
    for entry in proxies.get("no", "").split(","):
        with contextlib.suppress(ValueError):
            if ipaddress.ip_address(parts.hostname or "") in ipaddress.ip_network(entry.strip(), strict=False):
                return None
    return proxies["https"] if "://" in proxies["https"] else f"http://{proxies['https']}"


async def read_body(response: aiohttp.ClientResponse) -> bytes:
    """Raises `ValueError` if the body exceeds `MAX_RESPONSE_BYTES`."""
    content = bytearray()
    async for chunk in response.content.iter_any():
        content += chunk
        if len(content) > MAX_RESPONSE_BYTES:
            raise ValueError("the response is larger than 1 MiB")
    return bytes(content)


def describe_failure(error: Exception, timeout: float, trust_advice: str) -> str:
    """Describe an error. The text of some aiohttp errors is avoided, because it can contain the proxy's password."""
    match error:
        case aiohttp.ClientConnectorCertificateError():
            return f"its certificate is refused ({error.certificate_error}); {trust_advice}"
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
            return f"the download took longer than {timeout:g} s"
    return str(error) or type(error).__name__
