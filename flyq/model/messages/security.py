"""Messages about users, tokens, ACLs and quotas. They carry SCRAM credentials and token hashes, never passwords."""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated

from msgspec import Meta, field

from flyq.model.limits import MAX_ACL_PATTERN, MAX_ACLS_PER_COMMAND, MAX_SCRAM_SALT
from flyq.model.messages.core import Message, Millis, Name, Result
from flyq.model.security import (
    MAX_PASSWORD_OVERLAP_MS,
    MAX_SCRAM_ITERATIONS,
    MIN_SCRAM_ITERATIONS,
    Operation,
    ResourceKind,
)

Time = Annotated[int, Meta(ge=0, le=2**62)]
Sha256 = Annotated[bytes, Meta(min_length=32, max_length=32)]
Sha512 = Annotated[bytes, Meta(min_length=64, max_length=64)]
TokenId = Annotated[str, Meta(max_length=16, pattern=r"^[0-9a-f]{16}\Z")]
Principal = Annotated[str, Meta(max_length=600)]
Scopes = Annotated[list[Operation], Meta(max_length=20)]
MAX_LIFETIME_MS = 2**61
"""Its sum with the present time is a valid `Time`."""
MAX_CHANGES = 100
"""The most users or tokens that one request may change. Each change is a separate entry in the metadata log."""


class Change(StrEnum):
    """The kind of change to a user or token."""

    CREATE = "create"
    ALTER = "alter"
    DELETE = "delete"


# -- describe_users (49), alter_users (41) ----------------------------------------------------------------


class DescribeUsersRequest(Message):
    """Lists users in pages, by name. `after` is the previous response's `next_page`."""

    after: Name = ""


class UserInfo(Message):
    """A user. `password` is true if the user can log in with a password. `tokens` counts the user's tokens.

    During a password rotation, `previous_password_expires_ms` is when the previous password stops working; else 0.
    """

    name: str
    password: bool = False
    created_ms: int = 0
    tokens: int = 0
    previous_password_expires_ms: int = 0


class DescribeUsersResponse(Message):
    """The users that the caller may describe."""

    users: list[UserInfo] = field(default_factory=list)
    next_page: str = ""


class Scram(Message):
    """The stored form of a password (RFC 5802 with SHA-256)."""

    salt: Annotated[bytes, Meta(max_length=MAX_SCRAM_SALT)]
    iterations: Annotated[int, Meta(ge=0, lt=2**31)]
    stored_key: Sha256
    server_key: Sha256


class ScramSha512(Message):
    """Like `Scram`, with SHA-512."""

    salt: Annotated[bytes, Meta(max_length=MAX_SCRAM_SALT)]
    iterations: Annotated[int, Meta(ge=0, lt=2**31)]
    stored_key: Sha512
    server_key: Sha512


class UserChange(Message):
    """Creates, alters or deletes a user. Altering sets both SCRAM credentials: a field left as None is removed."""

    change: Change
    name: Name
    scram: Scram | None = None
    scram_sha512: ScramSha512 | None = None


class AlterUsersRequest(Message):
    """Changes users. Each change succeeds or fails independently. `client_ms` is the client's clock."""

    users: Annotated[list[UserChange], Meta(max_length=MAX_CHANGES)]
    timeout_ms: Millis = 30_000
    validate_only: bool = False
    client_ms: Time | None = None


class UserResult(Result):
    """The result for one user. `revoked` is true for every deletion, and `Admin.delete_user` returns it."""

    name: str = ""
    revoked: bool = False


class AlterUsersResponse(Message):
    """One result per change, in request order."""

    users: list[UserResult] = field(default_factory=list)


# -- rotate_password (68) ---------------------------------------------------------------------------------


class RotatePasswordRequest(Message):
    """Sets a user's password, and keeps the replaced one valid for `overlap_ms`.

    The new credentials must have the salts and iterations of the current ones, which a request with `validate_only`
    and no credentials returns. Without `validate_only`, a request with no credentials revokes the previous password.
    `client_ms` is the client's clock.
    """

    name: Name
    scram: Scram | None = None
    scram_sha512: ScramSha512 | None = None
    overlap_ms: Annotated[int, Meta(ge=0, le=MAX_PASSWORD_OVERLAP_MS)] = 0
    timeout_ms: Millis = 30_000
    validate_only: bool = False
    client_ms: Time | None = None


class ScramSalt(Message):
    """The part of a credential that every client gets when it logs in."""

    salt: Annotated[bytes, Meta(max_length=MAX_SCRAM_SALT)]
    iterations: Annotated[int, Meta(ge=MIN_SCRAM_ITERATIONS, le=MAX_SCRAM_ITERATIONS)]


class RotatePasswordResponse(Message):
    """The salts of the user's credentials."""

    sha256: ScramSalt | None = None
    sha512: ScramSalt | None = None


# -- describe_tokens (42), alter_tokens (43) --------------------------------------------------------------


class DescribeTokensRequest(Message):
    """Lists tokens in pages, by id. `after` is the previous response's `next_page`."""

    after: Name = ""


class TokenInfo(Message):
    """A token. It never expires if `expires_ms` is 0, and has all its user's permissions if `scopes` is empty."""

    token_id: str
    user: str
    scopes: list[Operation] = field(default_factory=list)
    expires_ms: int = 0
    created_ms: int = 0
    note: str = ""


class DescribeTokensResponse(Message):
    """The tokens of the users that the caller may describe."""

    tokens: list[TokenInfo] = field(default_factory=list)
    next_page: str = ""


class TokenChange(Message):
    """A change to a token of `user`. Fields that are None stay unchanged.

    A new token needs `hash`, the SHA-256 hash of its secret. `lifetime_ms` counts from the cluster's time, and
    overrides `expires_ms`.
    """

    change: Change
    user: Name
    token_id: TokenId
    hash: Sha256 | None = None
    scopes: Scopes | None = None
    expires_ms: Time | None = None
    note: Name | None = None
    lifetime_ms: Annotated[int, Meta(ge=1, le=MAX_LIFETIME_MS)] | None = None


class AlterTokensRequest(Message):
    """Changes tokens. Each change succeeds or fails independently. `client_ms` is the client's clock."""

    tokens: Annotated[list[TokenChange], Meta(max_length=MAX_CHANGES)]
    timeout_ms: Millis = 30_000
    validate_only: bool = False
    client_ms: Time | None = None


class TokenResult(Result):
    """The result for one token. `expires_ms` is the expiry that the change set, if it set one."""

    token_id: str = ""
    expires_ms: int | None = None


class AlterTokensResponse(Message):
    """One result per change, in request order."""

    tokens: list[TokenResult] = field(default_factory=list)


# -- describe_acls (44), alter_acls (45), check_access (46) -----------------------------------------------


class AclInfo(Message):
    """One ACL; see `flyq.model.security.Acl`."""

    principal: Principal
    operation: Operation
    resource_kind: ResourceKind
    pattern: Annotated[str, Meta(min_length=1, max_length=MAX_ACL_PATTERN)]
    prefix: bool = False
    allow: bool = True


class DescribeAclsRequest(Message):
    """Lists ACLs in pages. `after` is the previous page's last ACL."""

    after: AclInfo | None = None


class DescribeAclsResponse(Message):
    """One page of ACLs. `enabled` is true if ACLs are enforced, and `more` if another page follows."""

    enabled: bool
    acls: list[AclInfo] = field(default_factory=list)
    more: bool = False


Acls = Annotated[list[AclInfo], Meta(max_length=MAX_ACLS_PER_COMMAND)]


class AlterAclsRequest(Message):
    """Removes and adds ACLs atomically.

    `enabled` switches enforcement on or off; None leaves it unchanged. Switching it on is refused unless the resulting
    ACLs give the caller all permissions.
    """

    add: Acls = field(default_factory=list)
    remove: Acls = field(default_factory=list)
    enabled: bool | None = None
    timeout_ms: Millis = 30_000
    validate_only: bool = False


class AlterAclsResponse(Message):
    """How many ACLs were actually added and removed. With `validate_only`, how many would have been."""

    added: int = 0
    removed: int = 0


class CheckAccessRequest(Message):
    """Checks whether a principal may perform an operation on a resource."""

    principal: Principal
    operation: Operation
    resource_kind: ResourceKind
    name: Annotated[str, Meta(min_length=1, max_length=MAX_ACL_PATTERN)]


class CheckAccessResponse(Message):
    """`rule` is the deciding ACL, if there is one."""

    allowed: bool
    reason: str = ""
    rule: AclInfo | None = None


# -- describe_quotas (47), alter_quota (48) ---------------------------------------------------------------


class DescribeQuotasRequest(Message):
    """Lists quotas in pages, by subject (whom a quota applies to). `after` is the previous response's `next_page`."""

    after: Principal = ""


class QuotaInfo(Message):
    """The limits of one quota. See `flyq.model.quota_subjects` for the forms of `subject`."""

    subject: str
    limits: dict[str, int] = field(default_factory=dict)


class DescribeQuotasResponse(Message):
    """One page of the quotas that are set."""

    quotas: list[QuotaInfo] = field(default_factory=list)
    next_page: str = ""


class AlterQuotaRequest(Message):
    """Sets and removes limits of one subject's quota."""

    subject: Principal
    set_limits: Annotated[dict[Name, Time], Meta(max_length=50)] = field(default_factory=dict)
    remove_limits: Annotated[list[Name], Meta(max_length=50)] = field(default_factory=list)
    timeout_ms: Millis = 30_000
    validate_only: bool = False


class AlterQuotaResponse(Message):
    """All limits of the subject after the change (with `validate_only`, as they would be)."""

    limits: dict[str, int] = field(default_factory=dict)
