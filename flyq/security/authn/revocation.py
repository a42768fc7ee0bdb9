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
from flyq.security.authn.oauth import VerifiedToken

MAX_TOKENS_DATED_AHEAD = 10_000
_SYNCHRONIZED_MS = 1000
"""Clocks that differ by less count as equal, because `iat` is usually in whole seconds."""
_WRONG_CLOCK_MS = 24 * 3_600_000
"""The error to expect of a clock that exceeds the allowed skew. It covers a wrong time zone."""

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


class TokenDates:
    """Remembers the OAuth tokens that were used before their `iat`, so that they stay revoked once it has passed."""

    def __init__(self) -> None:
        self._first_used_ms: dict[VerifiedToken, int] = {}

    def revocation(self, view: SecurityView, token: VerifiedToken, now_ms: int) -> str:
        """Record a use of the token, and return why it is revoked, or an empty string."""
        if token.issued_ms is not None and token.issued_ms > now_ms:
            self._first_used_ms.setdefault(token, now_ms)
            if len(self._first_used_ms) > MAX_TOKENS_DATED_AHEAD:
                del self._first_used_ms[next(iter(self._first_used_ms))]
        first_used_ms = self._first_used_ms.get(token)
        if first_used_ms is None:
            return oauth_revocation(view, token.user, token.issued_ms)
        return _revocation_if_dated_ahead(view, token, first_used_ms)


def oauth_revocation(view: SecurityView, user: str, issued_ms: int | None) -> str:
    """Return why an OAuth token with a past date is revoked, or an empty string. `issued_ms` is None without a date."""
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
        f"get a new one. If this one is new, the provider backdates its tokens, so {_wait(revoked_ms - issued_ms)}"
    )


def _revocation_if_dated_ahead(view: SecurityView, token: VerifiedToken, first_used_ms: int) -> str:
    """Date the token back by the error that the provider's clock may have."""
    revoked_ms = view.revocations.get(token.user)
    if revoked_ms is None or token.issued_ms is None:
        return ""
    ahead_ms = token.issued_ms - first_used_ms
    if ahead_ms < _SYNCHRONIZED_MS and revoked_ms < first_used_ms:
        return ""
    is_within_skew = ahead_ms <= token.clock_skew_ms
    earliest_ms = token.issued_ms - (token.clock_skew_ms if is_within_skew else _WRONG_CLOCK_MS)
    if revoked_ms < earliest_ms <= first_used_ms:
        return ""
    advice = _wait(revoked_ms - earliest_ms) if is_within_skew else "correct the provider's clock"
    return (
        f"the token counts as revoked: it was used before its iat, {format_time_ms(token.issued_ms)}, so it may be "
        f"from {_before_deletion(view, token.user)}; get a new one. If this one is new, {advice}"
    )


def _wait(missing_ms: int) -> str:
    return f"wait {missing_ms // 1000 + 1} s and get another"


def _before_deletion(view: SecurityView, user: str) -> str:
    time = format_time_ms(view.revocations[user])
    if view.revocations[user] == view.forgotten_ms:
        return f"before {time}, up to which the cluster no longer knows whether user {user} was deleted"
    return f"before user {user} was deleted at {time}"
