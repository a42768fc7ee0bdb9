"""The subjects of quotas: a principal, a client id, both, or an address."""

from __future__ import annotations

import ipaddress
import re

from flyq.model.errors import InvalidName, InvalidRequest
from flyq.model.security import ANONYMOUS, EVERY_USER, USER_PREFIX, check_principal, resource_name

ADDRESS = "address:"
CLIENT = "client:"
DEFAULT = "default"
"""The subject whose limits apply to each principal separately, for each rate that has no more specific quota.

Unlike `User:*`, it also applies to `anonymous`, and to the rates that a user's own quota leaves unset.
"""
EVERY_CLIENT = "*"
MAX_SUBJECT = 512
_MAX_CLIENT_ID = 255
_ESCAPE = re.compile(rb"\\x([0-9a-f]{2})")


def join_subject(principal: str | None, client: str | None) -> str:
    """Build a subject from a principal, a client id or both. `client` is `EVERY_CLIENT` or an escaped client id."""
    if client is None:
        return principal or ""
    return f"{CLIENT}{client}" if principal is None else f"{principal}/{CLIENT}{client}"


def split_subject(subject: str) -> tuple[str | None, str | None]:
    """The reverse of `join_subject`."""
    if subject.startswith(CLIENT):
        return None, subject.removeprefix(CLIENT)
    principal, separator, client = subject.partition(f"/{CLIENT}")
    return principal, client if separator else None


def escape_client_id(client_id: str) -> str:
    return resource_name(client_id.encode(errors="replace"))


def unescape_client_id(client: str) -> str:
    data = _ESCAPE.sub(lambda match: bytes([int(match[1], 16)]), client.encode(errors="replace"))
    return data.decode(errors="replace")


def is_client_subject(subject: str) -> bool:
    """Whether the subject has a client id or is `default`. The quota of such a subject can only limit rates."""
    return subject == DEFAULT or split_subject(subject)[1] is not None


def canonical_subject(text: str) -> str:
    """Return the stored form of a subject. Raises `InvalidName` or `InvalidRequest`."""
    if text.startswith(ADDRESS):
        return _canonical_address(text.removeprefix(ADDRESS))
    principal, client = split_subject(text)
    if principal is not None and principal != DEFAULT:
        if principal != ANONYMOUS and not principal.startswith(USER_PREFIX):
            raise InvalidName(
                f"a subject must be User:NAME, {ANONYMOUS}, {DEFAULT}, client:ID, PRINCIPAL/client:ID or "
                f"address:ADDRESS, not {text[:80]!r}"
            )
        if principal == EVERY_USER and client is not None:
            raise InvalidName(f"{EVERY_USER} cannot be combined with a client id; use {DEFAULT}/client:ID")
        check_principal(principal, allow_wildcard=True)
    if client is not None and client != EVERY_CLIENT:
        client_id = unescape_client_id(client)
        if not 0 < len(client_id.encode()) <= _MAX_CLIENT_ID:
            raise InvalidName(f"the client id of a quota must have 1 to {_MAX_CLIENT_ID} bytes")
        client = escape_client_id(client_id)
    subject = join_subject(principal, client)
    if len(subject) > MAX_SUBJECT:
        raise InvalidName(f"a subject can have at most {MAX_SUBJECT} characters, with special bytes written as \\xNN")
    return subject


def _canonical_address(address: str) -> str:
    if address == "*":
        return f"{ADDRESS}*"
    try:
        network = ipaddress.ip_network(address)
    except ValueError as error:
        raise InvalidRequest(f"{address[:100]!r} is not an IP address or network: {error}"[:300]) from None
    return f"{ADDRESS}{network.network_address if network.num_addresses == 1 else network}"
