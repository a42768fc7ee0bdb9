"""Messages of a SASL exchange."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from flyq.model.messages.core import Message

SCRAM = "SCRAM-SHA-256"
SCRAM_PLUS = "SCRAM-SHA-256-PLUS"
"""SCRAM-SHA-256 with TLS channel binding."""
OAUTHBEARER = "OAUTHBEARER"
MAX_LOGIN_MESSAGE = 32 * 1024
"""The size limit of an OAUTHBEARER message, in bytes: a token of 16 KiB, and as much for SASL extensions."""
MISSING_KEY = "missing_key"
"""The detail of a refusal because the provider's keys, as the broker has fetched them, lack the token's key."""

# -- authenticate (39) ------------------------------------------------------------------------------------


class AuthenticateRequest(Message):
    """One SASL message from the client. `mechanism` is one of those above, and must not change during a login."""

    mechanism: Annotated[str, Meta(max_length=50)] = SCRAM
    data: Annotated[bytes, Meta(max_length=MAX_LOGIN_MESSAGE)] = b""
    max_delay_ms: Annotated[int, Meta(ge=0)] = 9_500
    """How long the broker may delay a failure response. The default suits a client that waits 10 s."""
    fingerprint: Annotated[bytes, Meta(max_length=16)] = b""
    """Identifies the password in the second request, so that repeating a wrong one causes no lockout."""


class AuthenticateResponse(Message):
    """One SASL message from the broker.

    The final response of a login authenticates the client as `principal` for `session_ms` milliseconds. The client must
    log in again on the same connection before that time is over.
    """

    data: bytes = b""
    principal: str = ""
    session_ms: int = 0
