"""Parse host:port addresses."""

from __future__ import annotations

import re

from flyq.model.errors import UsageError

_PLAINTEXT_SCHEMES = ("plaintext", "sasl_plaintext", "tcp", "flyq")
_HOST = re.compile(r"[^\s/\\,;\"'?#=\[\]]{1,255}")


def parse_address(text: str) -> tuple[str, int | None]:
    """Parse `host`, `host:port` or `[IPv6]:port`.

    A plaintext scheme such as `PLAINTEXT://` is dropped. Other schemes are refused: dropping `SSL://` would leave
    unencrypted a connection that the user believes to be encrypted.

    Returns:
        The host without brackets, and the port if one is given.

    Raises:
        UsageError: The text is not an address.
    """
    if "@" in text:  # the error does not quote the text, which may contain a password
        raise UsageError("an address cannot contain '@'; write host:port, and set the user and password separately")
    invalid = f"{text[:100]!r} is not an address"
    scheme, separator, host = text.strip().rpartition("://")
    if separator:
        if scheme.lower() not in _PLAINTEXT_SCHEMES:
            raise UsageError(f"{invalid}; remove the scheme {scheme[:30]}:// (TLS is configured separately)")
        host = host.removesuffix("/")
    port = ""
    if re.search(r"[\s,;]", host):
        raise UsageError(f"{invalid}; write host:port, with commas between addresses where a list is allowed")
    if host.startswith("["):
        host, closed, rest = host[1:].partition("]")
        if not closed or (rest and not rest.startswith(":")):
            raise UsageError(f"{invalid}; write [::1]:7171")
        port = rest[1:]
    elif host.count(":") == 1:
        host, port = host.split(":")
    elif ":" in host:
        raise UsageError(f"{invalid}; put an IPv6 address in brackets: [::1]:7171")
    if not _HOST.fullmatch(host) or not host.isprintable() or "/" in port:
        raise UsageError(f"{invalid}; write host:port, without quotes or a path")
    if port and not (re.fullmatch(r"[0-9]{1,9}", port) and 0 < int(port) < 65536):
        raise UsageError(f"{text[:100]!r} has no port from 1 to 65535")
    return host, int(port) if port else None
