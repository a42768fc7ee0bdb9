"""Reject cross-origin requests (by `Origin` and `Sec-Fetch-Site`) and DNS rebinding (by `Host`). No I/O."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

LOCAL_NAMES = frozenset({"localhost", "127.0.0.1", "::1"})
READ_METHODS = ("GET", "HEAD")
"""No route changes anything with these methods, because a link or an image can cause such a request."""
_FORM_TYPES = ("application/x-www-form-urlencoded", "multipart/form-data", "text/plain", "")


def split_host(value: str) -> tuple[str, int | None] | None:
    """Split `host`, `host:port`, `[v6]` or `[v6]:port` into a lowercase name and a port. Return None if malformed."""
    value = value.strip().lower()
    if value.startswith("["):
        host, closed, rest = value[1:].partition("]")
        if not closed or (rest and not rest.startswith(":")):
            return None
        port = rest[1:]
    else:
        host, _, port = value.partition(":")
        if ":" in port:
            return None
    if not host or any(c in host for c in "/@ \t"):
        return None
    if not port:
        return host, None
    if not (port.isascii() and port.isdigit() and len(port) <= 5 and int(port) < 65536):
        return None
    return host, int(port)


def allowed_names(names: Iterable[str]) -> frozenset[str]:
    """Return the names allowed in `Host`: the loopback names, plus `names` (the broker's own) in normalized form."""
    return LOCAL_NAMES | {name.strip("[]").lower().removesuffix(".") for name in names if name}


def is_among(name: str, names: frozenset[str]) -> bool:
    """Return whether `names` has a lowercase name, or a wildcard for it. `*` matches one label, as in certificates."""
    return name in names or "*." + name.partition(".")[2] in names


def rejection_reason(
    host: str | None,
    origin: str | None,
    fetch_site: str | None,
    allowed: frozenset[str],
    local_address: str,
    section: str = "listen",
) -> str | None:
    """Return the reason to refuse a request, or None.

    `local_address`, the IP address at which the connection arrived, is always an allowed host, because DNS rebinding
    requires a name. `section` is the part of the configuration that the advice refers to.
    """
    if host is None:
        return "the request has no Host header"
    parsed = split_host(host)
    if parsed is None:
        return f"the Host header {host[:200]!r} is not a host and a port"
    name = parsed[0].removesuffix(".")
    if not is_among(name, allowed) and name != local_address.lower():
        return (
            f"the host name {name[:200]!r} is not allowed (allowed: {', '.join(sorted(allowed))[:500]}); "
            f"add it to {section}.names or set {section}.advertise on the broker"
        )
    if origin is not None and not _same_origin(origin, parsed):
        return f"cross-origin requests from {origin[:200]!r} are not allowed"
    if fetch_site is not None and fetch_site.strip().lower() not in ("same-origin", "none"):
        return "cross-site requests are not allowed"
    return None


def may_be_forged(method: str, headers: Mapping[str, str]) -> bool:
    """Return whether a page of another site may have caused a change that `rejection_reason` has let through.

    Old browsers and some proxies omit the headers which that checks. Such a page can still only post a form's content
    types, because anything else needs a CORS preflight, which the broker refuses.
    """
    if method != "POST" or "Origin" in headers or headers.get("Sec-Fetch-Site", "").lower() == "same-origin":
        return False
    agent = headers.get("User-Agent", "")
    is_browser = "Referer" in headers or (agent.startswith("Mozilla/") and "PowerShell" not in agent)
    return is_browser and headers.get("Content-Type", "").partition(";")[0].strip().lower() in _FORM_TYPES


def _same_origin(origin: str, host: tuple[str, int | None]) -> bool:
    scheme, found, rest = origin.partition("://")
    if not found or scheme.lower() not in ("http", "https"):
        return False
    parsed = split_host(rest)
    if parsed is None:
        return False
    default = 443 if scheme.lower() == "https" else 80
    return (parsed[0], parsed[1] or default) == (host[0], host[1] or default)
