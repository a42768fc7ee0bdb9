"""Messages about users, tokens, ACLs and quotas. They carry SCRAM credentials and token hashes, never passwords."""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated

from msgspec import Meta, field

from flyq.model.limits import MAX_ACL_PATTERN, MAX_ACLS_PER_COMMAND
from flyq.model.messages.core import Message, Millis, Name, Result
from flyq.model.security import Operation, ResourceKind

Time = Annotated[int, Meta(ge=0, le=2**62)]
Sha256 = Annotated[bytes, Meta(min_length=32, max_length=32)]
Sha512 = Annotated[bytes, Meta(min_length=64, max_length=64)]
TokenId = Annotated[str, Meta(max_length=16, pattern=r"^[0-9a-f]{16}\Z")]
Principal = Annotated[str, Meta(max_length=600)]
Scopes = Annotated[list[Operation], Meta(max_length=20)]
MAX_CHANGES = 100
"""Users, or tokens, that one request changes; each is a command."""


class Change(StrEnum):
    """What is done to a user or token."""

    CREATE = "create"
    ALTER = "alter"
    DELETE = "delete"


# -- describe_users (49), alter_users (41) ----------------------------------------------------------------


class DescribeUsersRequest(Message):
    """In pages, by name: `after` is the `next_page` of the answer before."""

    after: Name = ""


class UserInfo(Message):
    """`password`: it can log in with one."""

    name: str
    password: bool = False
    created_ms: int = 0
    tokens: int = 0


class DescribeUsersResponse(Message):
    """Those that may be described."""

    users: list[UserInfo] = field(default_factory=list)
    next_page: str = ""


class Scram(Message):
    """What is kept of a password (RFC 5802 with SHA-256)."""

    salt: Annotated[bytes, Meta(min_length=8, max_length=64)]
    iterations: Annotated[int, Meta(ge=0, lt=2**31)]
    stored_key: Sha256
    server_key: Sha256


class ScramSha512(Message):
    """Like `Scram`, with SHA-512."""

    salt: Annotated[bytes, Meta(min_length=8, max_length=64)]
    iterations: Annotated[int, Meta(ge=0, lt=2**31)]
    stored_key: Sha512
    server_key: Sha512


class UserChange(Message):
    """Replaces both credentials; None removes one."""

    change: Change
    name: Name
    scram: Scram | None = None
    scram_sha512: ScramSha512 | None = None


class AlterUsersRequest(Message):
    """Each is done, or not, by itself."""

    users: Annotated[list[UserChange], Meta(max_length=MAX_CHANGES)]
    timeout_ms: Millis = 30_000
    validate_only: bool = False


class UserResult(Result):
    """What became of one."""

    name: str = ""


class AlterUsersResponse(Message):
    """In the order asked."""

    users: list[UserResult] = field(default_factory=list)


# -- describe_tokens (42), alter_tokens (43) --------------------------------------------------------------


class DescribeTokensRequest(Message):
    """In pages, by id."""

    after: Name = ""


class TokenInfo(Message):
    """`expires_ms` 0 = never; `scopes` empty = all that the user may."""

    token_id: str
    user: str
    scopes: list[Operation] = field(default_factory=list)
    expires_ms: int = 0
    created_ms: int = 0
    note: str = ""


class DescribeTokensResponse(Message):
    """Of users that may be described."""

    tokens: list[TokenInfo] = field(default_factory=list)
    next_page: str = ""


class TokenChange(Message):
    """Of a token of `user`. What is null stays as it is; a new one needs its `hash`."""

    change: Change
    user: Name
    token_id: TokenId
    hash: Sha256 | None = None
    scopes: Scopes | None = None
    expires_ms: Time | None = None
    note: Name | None = None


class AlterTokensRequest(Message):
    """Each is done, or not, by itself."""

    tokens: Annotated[list[TokenChange], Meta(max_length=MAX_CHANGES)]
    timeout_ms: Millis = 30_000
    validate_only: bool = False


class TokenResult(Result):
    """What became of one."""

    token_id: str = ""


class AlterTokensResponse(Message):
    """In the order asked."""

    tokens: list[TokenResult] = field(default_factory=list)


# -- describe_acls (44), alter_acls (45), check_access (46) -----------------------------------------------


class AclInfo(Message):
    """One rule; see `flyq.model.security.Acl`."""

    principal: Principal
    operation: Operation
    resource_kind: ResourceKind
    pattern: Annotated[str, Meta(min_length=1, max_length=MAX_ACL_PATTERN)]
    prefix: bool = False
    allow: bool = True


class DescribeAclsRequest(Message):
    """In pages: `after` is the last rule of the answer before. `extended`: include rules that are `Acl.is_extended`."""

    after: AclInfo | None = None
    extended: bool = False


class DescribeAclsResponse(Message):
    """`enabled`: rules are enforced. `more`: there are more behind the last one."""

    enabled: bool
    acls: list[AclInfo] = field(default_factory=list)
    more: bool = False


Acls = Annotated[list[AclInfo], Meta(max_length=MAX_ACLS_PER_COMMAND)]


class AlterAclsRequest(Message):
    """Rules to take away and to add, in one step. `enabled`: from then on rules are enforced, or not; null = as it is.
    Who switches it on must be able to do everything afterwards."""

    add: Acls = field(default_factory=list)
    remove: Acls = field(default_factory=list)
    enabled: bool | None = None
    timeout_ms: Millis = 30_000
    validate_only: bool = False


class AlterAclsResponse(Message):
    """Rules that were not there before, and that were (with `validate_only`: that would be added and removed)."""

    added: int = 0
    removed: int = 0


class CheckAccessRequest(Message):
    """May this principal do that?"""

    principal: Principal
    operation: Operation
    resource_kind: ResourceKind
    name: Annotated[str, Meta(min_length=1, max_length=MAX_ACL_PATTERN)]


class CheckAccessResponse(Message):
    """`rule`: the one that decides; null = there is none."""

    allowed: bool
    reason: str = ""
    rule: AclInfo | None = None


# -- describe_quotas (47), alter_quotas (48) --------------------------------------------------------------


class DescribeQuotasRequest(Message):
    """In pages, by subject."""

    after: Principal = ""


class QuotaInfo(Message):
    """`subject` is as in `Admin.alter_quota`."""

    subject: str
    limits: dict[str, int] = field(default_factory=dict)


class DescribeQuotasResponse(Message):
    """All that are set."""

    quotas: list[QuotaInfo] = field(default_factory=list)
    next_page: str = ""


class AlterQuotaRequest(Message):
    """Limits to set and to take away."""

    subject: Principal
    set_limits: Annotated[dict[Name, Time], Meta(max_length=50)] = field(default_factory=dict)
    remove_limits: Annotated[list[Name], Meta(max_length=50)] = field(default_factory=list)
    timeout_ms: Millis = 30_000
    validate_only: bool = False


class AlterQuotaResponse(Message):
    """All limits of the subject now (with `validate_only`: then)."""

    limits: dict[str, int] = field(default_factory=dict)
