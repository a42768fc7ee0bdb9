"""API tokens, which have the form `flyq_ID_SECRET`.

Only the secret's SHA-256 is stored. The secret is 32 random bytes and cannot be guessed, so it needs no slow hash.
"""

from __future__ import annotations

import base64
import hashlib
import hmac
import re

from flyq.model.errors import AuthenticationFailed
from flyq.model.security import SecurityView, Token

ID_BYTES = 8
SECRET_BYTES = 32
_TOKEN = re.compile(r"flyq_([0-9a-f]{16})_([A-Za-z0-9_-]{43})")
_REFUSED = "the token is unknown or no longer valid"


def token_text(token_id: str, secret: bytes) -> str:
    """Format the token that a client sends. `token_id` is 16 random hexadecimal digits."""
    return f"flyq_{token_id}_{base64.urlsafe_b64encode(secret).decode().rstrip('=')}"


def is_token(text: str) -> bool:
    return _TOKEN.fullmatch(text) is not None


def token_id_of(text: str) -> str | None:
    """Return the id in a whole token, or None if `text` is not one."""
    found = _TOKEN.fullmatch(text)
    return None if found is None else found[1]


def secret_hash(secret: bytes) -> bytes:
    return hashlib.sha256(secret).digest()


def check_token(view: SecurityView, text: str, now_ms: int) -> Token:
    """Verify `text` at wall-clock time `now_ms` and return its stored token.

    Raises `AuthenticationFailed`, with the same message for an unknown id, a wrong secret and an expired token.
    """
    found = _TOKEN.fullmatch(text)
    if found is None:
        raise AuthenticationFailed("malformed token; expected flyq_ID_SECRET")
    token = view.token(found[1])
    presented_hash = secret_hash(base64.urlsafe_b64decode(found[2] + "="))
    is_valid = hmac.compare_digest(presented_hash, token.hash if token is not None else bytes(32))
    if token is None or not is_valid or is_expired(token, now_ms):
        raise AuthenticationFailed(_REFUSED)
    return token


def is_expired(token: Token, now_ms: int) -> bool:
    return 0 < token.expires_ms <= now_ms
