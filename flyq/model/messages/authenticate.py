"""Messages of a SCRAM exchange."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from flyq.model.messages.core import Message

SCRAM = "SCRAM-SHA-256"
SCRAM_PLUS = "SCRAM-SHA-256-PLUS"
"""The same, bound to the TLS connection."""

# -- authenticate (39) ------------------------------------------------------------------------------------


class AuthenticateRequest(Message):
    """One message of the client. `mechanism`: `SCRAM`, or `SCRAM_PLUS`; the same in all messages of a login."""

    mechanism: Annotated[str, Meta(max_length=50)] = SCRAM
    data: Annotated[bytes, Meta(max_length=4096)] = b""


class AuthenticateResponse(Message):
    """One message of the broker. With the last one the client is its `principal`, for `session_ms`; it logs in again
    before they are over, on the same connection."""

    data: bytes = b""
    principal: str = ""
    session_ms: int = 0
