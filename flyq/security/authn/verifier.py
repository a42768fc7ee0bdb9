"""A user and what is kept of his password as one line of text, in the form that PostgreSQL has for it:
`NAME:SCRAM-SHA-256$ITERATIONS:SALT$STOREDKEY:SERVERKEY`, the last three in base64. Nobody can log in with it.
"""

from __future__ import annotations

import base64
import re

from flyq.model.errors import ConfigError
from flyq.model.security import MAX_SCRAM_ITERATIONS, MIN_SCRAM_ITERATIONS, ScramCredential, check_user_name

_LINE = re.compile(r"([^:]+):SCRAM-SHA-256\$([0-9]{1,9}):([^$:\s]+)\$([^$:\s]+):([^$:\s]+)\s*")


def write_verifier(user: str, credential: ScramCredential) -> str:
    """The line."""
    salt, stored, server = (
        base64.b64encode(part).decode() for part in (credential.salt, credential.stored_key, credential.server_key)
    )
    return f"{user}:SCRAM-SHA-256${credential.iterations}:{salt}${stored}:{server}\n"


def read_verifier(text: str) -> tuple[str, ScramCredential]:
    """User name and credential. Raises `ConfigError`, `InvalidName`."""
    found = _LINE.fullmatch(text)
    try:
        if found is None or not MIN_SCRAM_ITERATIONS <= int(found[2]) <= MAX_SCRAM_ITERATIONS:
            raise ValueError("it has another form")
        salt, stored, server = (base64.b64decode(part, validate=True) for part in found.groups()[2:])
        if not 8 <= len(salt) <= 64 or len(stored) != 32 or len(server) != 32:
            raise ValueError("a part has the wrong length")
    except ValueError as error:
        raise ConfigError(f"this is no user with a SCRAM-SHA-256 verifier: {error}") from None
    return check_user_name(found[1]), ScramCredential(salt, int(found[2]), stored, server)
