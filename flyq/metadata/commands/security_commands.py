"""Metadata commands for users, tokens, ACLs and quotas. They require feature level 2 (M9).

Commands carry SCRAM verifiers and token hashes, never passwords or tokens.
"""

from __future__ import annotations

from typing import Annotated, TypeAlias

import msgspec
from msgspec import Meta

from flyq.metadata.commands.field_types import MAX_ID, TimeMs
from flyq.model.limits import MAX_ACL_PATTERN, MAX_ACLS_PER_COMMAND, MAX_SCRAM_SALT, MAX_USER_NAME
from flyq.model.security import (
    MAX_REVOCATIONS_PER_COMMAND,
    MAX_SCRAM_ITERATIONS,
    MIN_SCRAM_ITERATIONS,
    Operation,
    ResourceKind,
    ScramHash,
)

Ascii: TypeAlias = Annotated[str, Meta(max_length=255, pattern=r"^[ -~]*\Z")]
UserName: TypeAlias = Annotated[str, Meta(max_length=4 * MAX_USER_NAME)]
Sha256: TypeAlias = Annotated[bytes, Meta(min_length=32, max_length=32)]
Sha512: TypeAlias = Annotated[bytes, Meta(min_length=64, max_length=64)]
TokenId: TypeAlias = Annotated[str, Meta(pattern=r"^[0-9a-f]{16}\Z")]
Scopes: TypeAlias = Annotated[list[Operation], Meta(max_length=20)]


class Scram(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A SCRAM-SHA-256 password verifier. See `flyq.model.security.ScramCredential`."""

    salt: Annotated[bytes, Meta(max_length=MAX_SCRAM_SALT)]
    iterations: Annotated[int, Meta(ge=MIN_SCRAM_ITERATIONS, le=MAX_SCRAM_ITERATIONS)]
    stored_key: Sha256
    server_key: Sha256


class ScramSha512(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Like `Scram`, with SHA-512. Requires feature level 6."""

    salt: Annotated[bytes, Meta(max_length=MAX_SCRAM_SALT)]
    iterations: Annotated[int, Meta(ge=MIN_SCRAM_ITERATIONS, le=MAX_SCRAM_ITERATIONS)]
    stored_key: Sha512
    server_key: Sha512


class AclEntry(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One access control rule. See `flyq.model.security.Acl` for the fields."""

    principal: Annotated[str, Meta(max_length=4 * MAX_USER_NAME)]
    operation: Operation
    resource_kind: ResourceKind
    pattern: Annotated[str, Meta(min_length=1, max_length=MAX_ACL_PATTERN)]
    prefix: bool = False
    allow: bool = True


AclEntries: TypeAlias = Annotated[list[AclEntry], Meta(max_length=MAX_ACLS_PER_COMMAND)]


class SwitchSecurity(
    msgspec.Struct, frozen=True, tag="switch-security", forbid_unknown_fields=True, omit_defaults=True
):
    """Enable or disable access control for the whole cluster.

    Attributes:
        secret: The random key that all brokers share for signatures and SCRAM. Ignored if the cluster already has one.
        super_user: A user who is granted all permissions. The user is created if needed, and gets the credentials in
            `scram` and `scram_sha512`.
        first: Whether this is the initial setup. If so, the command fails if security has ever been configured.
    """

    enabled: bool
    secret: Annotated[bytes, Meta(min_length=32, max_length=32)]
    time_ms: TimeMs
    super_user: UserName | None = None
    scram: Scram | None = None
    first: bool = False
    scram_sha512: ScramSha512 | None = None


class CreateUser(msgspec.Struct, frozen=True, tag="create-user", forbid_unknown_fields=True, omit_defaults=True):
    """Create a user. Without a SCRAM credential, the user can authenticate only by certificate or token.

    `deleted_by_ms` corrects a later deletion time that a wrong clock recorded for the name. It needs feature level 11.
    """

    name: UserName
    time_ms: TimeMs
    scram: Scram | None = None
    scram_sha512: ScramSha512 | None = None
    deleted_by_ms: TimeMs | None = None


class AlterUser(msgspec.Struct, frozen=True, tag="alter-user", forbid_unknown_fields=True, omit_defaults=True):
    """Replace or remove a user's SCRAM credentials.

    `only` limits the change to the credential for that hash function, and needs feature level 6. If both credentials
    came from one password, the other credential is removed, so that the old password stops working.
    """

    name: UserName
    scram: Scram | None
    scram_sha512: ScramSha512 | None = None
    only: ScramHash | None = None


class RotatePassword(msgspec.Struct, frozen=True, tag="rotate-password", forbid_unknown_fields=True):
    """Set a user's password, and keep the replaced one valid until `expires_ms`. Requires feature level 9."""

    name: UserName
    scram: Scram
    scram_sha512: ScramSha512
    time_ms: TimeMs
    expires_ms: TimeMs


class RevokePreviousPassword(msgspec.Struct, frozen=True, tag="revoke-previous-password", forbid_unknown_fields=True):
    """Remove the password that `RotatePassword` kept valid, if there is one. Requires feature level 9."""

    name: UserName


class DeleteUser(msgspec.Struct, frozen=True, tag="delete-user", forbid_unknown_fields=True, omit_defaults=True):
    """Delete a user with its tokens, ACLs and quotas, so that a later user of that name inherits nothing.

    `time_ms` also revokes the certificates and OAuth tokens issued up to then. It needs feature level 11.
    """

    name: UserName
    time_ms: TimeMs | None = None


class AddRevocations(msgspec.Struct, frozen=True, tag="add-revocations", forbid_unknown_fields=True):
    """Add the deletions that a backup recorded. See `SecurityView` for the fields. Requires feature level 11."""

    revocations: Annotated[dict[UserName, TimeMs], Meta(max_length=MAX_REVOCATIONS_PER_COMMAND)]
    forgotten_ms: TimeMs


class CreateToken(msgspec.Struct, frozen=True, tag="create-token", forbid_unknown_fields=True, omit_defaults=True):
    """Create an access token for a user. See `flyq.model.security.Token` for the fields."""

    token_id: TokenId
    user: UserName
    hash: Sha256
    time_ms: TimeMs
    expires_ms: TimeMs = 0
    scopes: Scopes = []
    note: Ascii = ""


class AlterToken(msgspec.Struct, frozen=True, tag="alter-token", forbid_unknown_fields=True, omit_defaults=True):
    """Change a token. Fields that are None stay unchanged."""

    token_id: TokenId
    expires_ms: TimeMs | None = None
    scopes: Scopes | None = None
    note: Ascii | None = None


class DeleteToken(msgspec.Struct, frozen=True, tag="delete-token", forbid_unknown_fields=True):
    """Revoke a token."""

    token_id: TokenId


class AlterAcls(msgspec.Struct, frozen=True, tag="alter-acls", forbid_unknown_fields=True):
    """Atomically remove ACLs, then add ACLs. Removing an absent ACL or adding an existing one is not an error."""

    add: AclEntries = []
    remove: AclEntries = []


class AlterQuota(msgspec.Struct, frozen=True, tag="alter-quota", forbid_unknown_fields=True):
    """Set and remove a quota's limits. A quota without limits is deleted. See `flyq.model.security.Quota`."""

    subject: Annotated[str, Meta(min_length=1, max_length=4 * MAX_USER_NAME, pattern=r"^[!-~]+\Z")]
    set: Annotated[dict[Ascii, Annotated[int, Meta(ge=0, le=MAX_ID)]], Meta(max_length=50)] = {}
    remove: Annotated[list[Ascii], Meta(max_length=50)] = []


SecurityCommand: TypeAlias = (
    SwitchSecurity
    | CreateUser
    | AlterUser
    | RotatePassword
    | RevokePreviousPassword
    | DeleteUser
    | AddRevocations
    | CreateToken
    | AlterToken
    | DeleteToken
    | AlterAcls
    | AlterQuota
)
