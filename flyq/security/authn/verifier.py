"""Password verifiers in PostgreSQL's format: `NAME:SCRAM-SHA-256$ITERATIONS:SALT$STOREDKEY:SERVERKEY`.

The last three fields are base64. A second line may hold the SCRAM-SHA-512 verifier of the same password. A verifier
lets the broker check a password, but a client cannot log in with the verifier alone.
"""

from __future__ import annotations

import base64
import re
import secrets

from flyq.model.errors import ConfigError
from flyq.model.security import MAX_SCRAM_ITERATIONS, MIN_SCRAM_ITERATIONS, ScramCredential, ScramHash, check_user_name
from flyq.security.authn.scram import SALT_BYTES, make_credential

_LINE = re.compile(r"([^:]+):(SCRAM-SHA-[0-9]+)\$([0-9]{1,9}):([^$:\s]+)\$([^$:\s]+):([^$:\s]+)\s*")


def new_credentials(password: str) -> tuple[ScramCredential, ScramCredential]:
    """The SHA-256 and SHA-512 credentials of a password, with random salts. Raises `UsageError`."""
    sha256, sha512 = (
        make_credential(password, secrets.token_bytes(SALT_BYTES), algorithm=algorithm) for algorithm in ScramHash
    )
    return sha256, sha512


def write_verifier(user: str, credential: ScramCredential, sha512: ScramCredential | None = None) -> str:
    return _write_line(user, credential, ScramHash.SHA_256) + (
        _write_line(user, sha512, ScramHash.SHA_512) if sha512 else ""
    )


def read_verifier(text: str) -> tuple[str, ScramCredential]:
    """The user name and the SHA-256 credential. Raises `ConfigError`, `InvalidName`."""
    return _read_line(text.partition("\n")[0], ScramHash.SHA_256)


def read_sha512_verifier(text: str) -> ScramCredential | None:
    """The SHA-512 credential, if there is a second line. Raises `ConfigError`, `InvalidName`."""
    if not (line := text.partition("\n")[2].strip()):
        return None
    user, credential = _read_line(line, ScramHash.SHA_512)
    if user != read_verifier(text)[0]:
        raise ConfigError("the two verifiers name different users")
    return credential


def _write_line(user: str, credential: ScramCredential, algorithm: ScramHash) -> str:
    salt, stored, server = (
        base64.b64encode(part).decode() for part in (credential.salt, credential.stored_key, credential.server_key)
    )
    return f"{user}:{algorithm.mechanism}${credential.iterations}:{salt}${stored}:{server}\n"


def _read_line(line: str, algorithm: ScramHash) -> tuple[str, ScramCredential]:
    found = _LINE.fullmatch(line)
    try:
        if found is None or found[2] != algorithm.mechanism:
            raise ValueError("invalid format")
        if not MIN_SCRAM_ITERATIONS <= int(found[3]) <= MAX_SCRAM_ITERATIONS:
            raise ValueError(f"iterations must be from {MIN_SCRAM_ITERATIONS} to {MAX_SCRAM_ITERATIONS}")
        salt, stored, server = (base64.b64decode(part, validate=True) for part in found.groups()[3:])
        if not 8 <= len(salt) <= 64 or not len(stored) == len(server) == algorithm.size:
            raise ValueError("a field has the wrong length")
    except ValueError as error:
        raise ConfigError(f"expected a user name and {algorithm.mechanism} verifier: {error}") from None
    return check_user_name(found[1]), ScramCredential(salt, int(found[3]), stored, server)
