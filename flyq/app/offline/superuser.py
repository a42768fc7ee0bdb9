"""The metadata commands with which `cluster secure` creates a superuser and enforces ACLs. No I/O."""

from __future__ import annotations

import secrets

from msgspec.structs import astuple

from flyq.metadata.commands.commands import encode_command
from flyq.metadata.commands.security_commands import Scram, ScramSha512, SwitchSecurity
from flyq.metadata.controller.controller import handle
from flyq.metadata.controller.levels import at_level, level_command
from flyq.metadata.controller.security import feature_level_for_password, super_users
from flyq.metadata.image.image import MetadataImage
from flyq.metadata.image.replay import replay_all
from flyq.model.errors import UsageError
from flyq.model.feature_levels import SCRAM_SHA_512_LEVEL
from flyq.model.security import ScramCredential, check_user_name, user_principal
from flyq.security.authn.scram import make_credential


def superuser_commands(
    image: MetadataImage, user: str, credentials: tuple[ScramCredential, ScramCredential], now_ms: int
) -> list[bytes]:
    """Return the encoded commands, after trying them on `image`. Raises `FlyqError` if they would fail."""
    sha256, sha512 = credentials
    level = feature_level_for_password(image)
    switch = SwitchSecurity(
        True,
        secrets.token_bytes(32),
        now_ms,
        check_user_name(user),
        Scram(*astuple(sha256)),
        scram_sha512=ScramSha512(*astuple(sha512)) if level == SCRAM_SHA_512_LEVEL else None,
    )
    raised = at_level(image, level)
    records, reply = handle(raised, raised.index + 1, switch)
    if user_principal(user) not in super_users(replay_all(raised, raised.index + 1, records).security):
        raise UsageError(
            f"{user} would not be a superuser: {reply.error() or 'a deny ACL applies to it'}. Start the broker, and "
            "remove the ACLs that deny this user or User:* access to the cluster"
        )
    return [encode_command(command) for command in (level_command(image, level), switch) if command is not None]


def has_password(image: MetadataImage, user: str, password: str) -> bool:
    """Whether the user exists with this password."""
    found = image.security.user(user)
    stored = found.scram if found and password else None
    return stored is not None and make_credential(password, stored.salt, stored.iterations) == stored
