"""Password verifiers in PostgreSQL's format: `NAME:SCRAM-SHA-256$ITERATIONS:SALT$STOREDKEY:SERVERKEY`.

The last three fields are base64. A verifier cannot be used to log in.
"""

from __future__ import annotations

import base64
import re

from flyq.model.errors import ConfigError
from flyq.model.security import MAX_SCRAM_ITERATIONS, MIN_SCRAM_ITERATIONS, ScramCredential, check_user_name

_LINE = re.compile(r"([^:]+):SCRAM-SHA-256\$([0-9]{1,9}):([^$:\s]+)\$([^$:\s]+):([^$:\s]+)\s*")


def write_verifier(user: str, credential: ScramCredential) -> str:
    salt, stored, server = (
        base64.b64encode(part).decode() for part in (credential.salt, credential.stored_key, credential.server_key)
    )
    return f"{user}:SCRAM-SHA-256${credential.iterations}:{salt}${stored}:{server}\n"


def read_verifier(text: str) -> tuple[str, ScramCredential]:
    """User name and credential. Raises `ConfigError`, `InvalidName`."""
    found = _LINE.fullmatch(text)
    try:
        if found is None or not MIN_SCRAM_ITERATIONS <= int(found[2]) <= MAX_SCRAM_ITERATIONS:
            raise ValueError("invalid format")
        salt, stored, server = (base64.b64decode(part, validate=True) for part in found.groups()[2:])
        if not 8 <= len(salt) <= 64 or len(stored) != 32 or len(server) != 32:
            raise ValueError("a field has the wrong length")
    except ValueError as error:
        raise ConfigError(f"expected a user name and SCRAM-SHA-256 verifier: {error}") from None
    return check_user_name(found[1]), ScramCredential(salt, int(found[2]), stored, server)
