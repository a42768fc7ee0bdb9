"""Messages of a SCRAM exchange."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from flyq.model.messages.core import Message

SCRAM = "SCRAM-SHA-256"
SCRAM_PLUS = "SCRAM-SHA-256-PLUS"
"""SCRAM-SHA-256 with TLS channel binding."""

# -- authenticate (39) ------------------------------------------------------------------------------------


class AuthenticateRequest(Message):
    """One SCRAM message from the client. `mechanism` is `SCRAM` or `SCRAM_PLUS`, and must not change during a login."""

    mechanism: Annotated[str, Meta(max_length=50)] = SCRAM
    data: Annotated[bytes, Meta(max_length=4096)] = b""
    max_delay_ms: Annotated[int, Meta(ge=0)] = 9_500
    """How long the broker may delay a failure response. Clients up to 0.4.0 omit it, and wait 10 s by default."""
    fingerprint: Annotated[bytes, Meta(max_length=16)] = b""
    """Identifies the password in the second request, so that repeating a wrong one causes no lockout."""


class AuthenticateResponse(Message):
    """One SCRAM message from the broker.

    The final response of a login authenticates the client as `principal` for `session_ms` milliseconds. The client must
    log in again on the same connection before that time is over.
    """

    data: bytes = b""
    principal: str = ""
    session_ms: int = 0
