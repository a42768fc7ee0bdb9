"""Refuse the certificates and OAuth tokens that were issued before their user was deleted. No I/O.

The cluster does not store these credentials, so it knows them only by name and date. FlyQ backdates the `notBefore` of
its certificates, and puts the exact date into the serial number, which Python's `ssl` reports unlike an extension.
"""

from __future__ import annotations

import secrets
import ssl
from collections.abc import Mapping
from typing import Any

from flyq.model.inputs.times import format_time_ms
from flyq.model.security import SecurityView

UNRECORDED_DELETION = (
    "brokers older than FlyQ 0.7 keep the cluster from recording the deletion, so the user's certificates and OAuth "
    "tokens work again if its name is reused; to prevent that, create and delete the user again after the upgrade"
)

_SERIAL_PREFIX = b"FlyQ\x00\x01"
_TIME_BYTES = 6
_RANDOM_BYTES = 8
"""The three parts of a serial number have 20 bytes, which is the most that RFC 5280 allows."""


def dated_serial_number(issued_ms: int) -> int:
    """Return a new serial number that says when a certificate was issued."""
    return int.from_bytes(_SERIAL_PREFIX + issued_ms.to_bytes(_TIME_BYTES) + secrets.token_bytes(_RANDOM_BYTES))


def date_in_serial_number(serial_number: int) -> int | None:
    """Return the time in a result of `dated_serial_number`, or None for any other number."""
    prefix, issued_ms = divmod(serial_number >> 8 * _RANDOM_BYTES, 1 << 8 * _TIME_BYTES)
    return issued_ms if prefix == int.from_bytes(_SERIAL_PREFIX) else None


def certificate_revocation(view: SecurityView, user: str, certificate: Mapping[str, Any]) -> str:
    """Return why a verified certificate (as from `ssl.SSLObject.getpeercert`) is revoked, or an empty string."""
    revoked_ms = view.revocations.get(user)
    if revoked_ms is None:
        return ""
    issued_ms = date_in_serial_number(int(certificate["serialNumber"], 16))
    if issued_ms is not None:
        if issued_ms > revoked_ms:
            return ""
        return (
            f"the certificate is revoked: it was first issued at {format_time_ms(issued_ms)}, "
            f"{_before_deletion(view, user)}; issue a new one with `flyq admin certificates issue-client`"
        )
    valid_from_ms = int(ssl.cert_time_to_seconds(certificate["notBefore"])) * 1000
    if valid_from_ms > revoked_ms:
        return ""
    return (
        f"the certificate is revoked: it is valid from {format_time_ms(valid_from_ms)}, "
        f"{_before_deletion(view, user)}; get a new one whose notBefore is later. If your CA backdates certificates, "
        "turn that off or wait that long, or use another user name"
    )


def oauth_revocation(view: SecurityView, user: str, issued_ms: int | None) -> str:
    """Return why a verified OAuth token is revoked, or an empty string. `issued_ms` is None if it has no date."""
    revoked_ms = view.revocations.get(user)
    if revoked_ms is None or (issued_ms is not None and issued_ms > revoked_ms):
        return ""
    if issued_ms is None:
        return (
            f"the token counts as revoked: it has no iat claim, so it may be from {_before_deletion(view, user)}; "
            "have the provider add that claim, or use another user name"
        )
    return (
        f"the token is revoked: it was issued at {format_time_ms(issued_ms)}, {_before_deletion(view, user)}; "
        "get a new one"
    )


def _before_deletion(view: SecurityView, user: str) -> str:
    time = format_time_ms(view.revocations[user])
    if view.revocations[user] == view.forgotten_ms:
        return f"before {time}, up to which the cluster no longer knows whether user {user} was deleted"
    return f"before user {user} was deleted at {time}"
