"""The client's message in SASL OAUTHBEARER (RFC 7628). No I/O.

Errors never repeat the message, because any part of a malformed one may be the token.
"""

from __future__ import annotations

import re
from typing import NamedTuple

from flyq.model.errors import AuthenticationFailed
from flyq.security.authn.scram import unescape_name

_MESSAGE = re.compile(r"[ny],(?:a=([^,\x00\x01]+))?,\x01((?:[^=\x01]+=[^\x01]*\x01)*)\x01")
_BEARER = re.compile(r"bearer +([A-Za-z0-9._~+/-]+=*)", re.IGNORECASE | re.ASCII)
"""RFC 6750's credentials."""


class ClientResponse(NamedTuple):
    """`acting_as` is the authorization id, or empty."""

    token: str
    acting_as: str


def parse_client_response(data: bytes) -> ClientResponse:
    """Parse the only message of a login, ignoring its extensions. Raises `AuthenticationFailed`."""
    try:
        message = _MESSAGE.fullmatch(data.decode())
    except UnicodeDecodeError:
        message = None
    if message is None:
        raise AuthenticationFailed("invalid SASL OAUTHBEARER message")
    values = [pair.removeprefix("auth=") for pair in message[2].split("\x01") if pair.startswith("auth=")]
    bearer = _BEARER.fullmatch(values[0]) if len(values) == 1 else None
    if bearer is None:
        raise AuthenticationFailed(
            "a SASL OAUTHBEARER message must have one auth=Bearer TOKEN, with no spaces or line breaks in the token"
        )
    return ClientResponse(bearer[1], unescape_name(message[1] or ""))
