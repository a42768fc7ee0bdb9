"""Users, tokens, sessions, ACLs and quotas, and the view of them that metadata provides to `flyq.security`.

All text is ASCII because it is replicated state. A principal is `User:NAME`, or `anonymous` if not authenticated.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from enum import StrEnum
from functools import cached_property
from types import MappingProxyType

import msgspec

from flyq.model.errors import InvalidName
from flyq.model.limits import MAX_ACL_PATTERN, MAX_USER_NAME

ANONYMOUS = "anonymous"
USER_PREFIX = "User:"
EVERY_USER = "User:*"
"""In rules and quotas: every principal that has shown a name, `anonymous` not among them."""
CLUSTER = "cluster"
"""The one resource of kind `cluster`."""
SCRAM_ITERATIONS = 16_384
"""Of PBKDF2 for new credentials: some 6 ms of a client's time for each login, four times what RFC 7677 asks for."""
MIN_SCRAM_ITERATIONS = 4_096
MAX_SCRAM_ITERATIONS = 1_000_000
"""A client refuses more: a false server could keep it busy for ever."""

_USER = re.compile(r"[A-Za-z0-9._@+-]+\Z")
_ESCAPED = re.compile(r"(?:[!-)+-\[\]-~]|\\x[0-9a-f]{2})+\Z")
_PATTERNS = {
    "topic": re.compile(r"[A-Za-z0-9._-]+\Z"),
    "group": _ESCAPED,
    "transactional_id": _ESCAPED,
    "user": _USER,
}
"""Names by kind; see `resource_name` for groups."""


class Operation(StrEnum):
    """What a principal wants to do with a resource."""

    ALL = "all"
    READ = "read"
    WRITE = "write"
    CREATE = "create"
    DELETE = "delete"
    ALTER = "alter"
    DESCRIBE = "describe"
    ALTER_CONFIGS = "alter_configs"
    DESCRIBE_CONFIGS = "describe_configs"
    CLUSTER_ACTION = "cluster_action"
    IDEMPOTENT_WRITE = "idempotent_write"


class ResourceKind(StrEnum):
    """Kinds of what is guarded. Topics, groups and users have names; a cluster has one, `CLUSTER`. `ALL` is for rules:
    with the pattern `*` they are about everything."""

    ALL = "all"
    TOPIC = "topic"
    GROUP = "group"
    CLUSTER = "cluster"
    USER = "user"
    TRANSACTIONAL_ID = "transactional_id"


class ScramHash(StrEnum):
    """The hash function of a SCRAM mechanism, by its name in `hashlib`."""

    SHA_256 = "sha256"
    SHA_512 = "sha512"

    @property
    def size(self) -> int:
        return 32 if self is ScramHash.SHA_256 else 64

    @property
    def mechanism(self) -> str:
        return f"SCRAM-SHA-{8 * self.size}"


class ScramCredential(msgspec.Struct, frozen=True):
    """What is kept of a password (RFC 5802): enough to check it, not enough to log in with."""

    salt: bytes
    iterations: int
    stored_key: bytes
    server_key: bytes


class User(msgspec.Struct, frozen=True):
    """`scram` is None for who comes by certificate or token only. `changed_index`: the command that last changed the
    credential; a connection that logged in before it has to do so again."""

    name: str
    scram: ScramCredential | None = None
    created_ms: int = 0
    changed_index: int = 0
    scram_sha512: ScramCredential | None = None
    """Only for logins with SCRAM-SHA-512. All other password checks use `scram`."""
    separate_passwords: bool = False
    """The user has both credentials, and they were set one at a time."""

    def credential(self, algorithm: ScramHash) -> ScramCredential | None:
        return self.scram if algorithm is ScramHash.SHA_256 else self.scram_sha512


class Token(msgspec.Struct, frozen=True):
    """`hash` is the SHA-256 of its random secret. `scopes`: operations that it is good for; none = all that its
    principal may. `expires_ms`: wall clock, 0 = never."""

    token_id: str
    principal: str
    hash: bytes
    scopes: tuple[Operation, ...] = ()
    expires_ms: int = 0
    created_ms: int = 0
    note: str = ""


class Acl(msgspec.Struct, frozen=True, order=True):
    """One rule. `pattern` is a resource's name, the beginning of names if `prefix`, or `*`: all."""

    principal: str
    operation: Operation
    resource_kind: ResourceKind
    pattern: str
    prefix: bool = False
    allow: bool = True

    @property
    def is_extended(self) -> bool:
        """Whether it has an operation or a resource kind that clients before feature level 5 cannot decode."""
        return self.operation is Operation.IDEMPOTENT_WRITE or self.resource_kind is ResourceKind.TRANSACTIONAL_ID

    def __str__(self) -> str:
        verb = "allow" if self.allow else "deny"
        pattern = f"{self.pattern}*" if self.prefix else self.pattern
        return f"{verb} {self.principal} {self.operation} on {self.resource_kind} {pattern}"


class Quota(msgspec.Struct, frozen=True):
    """See `flyq.model.quota_subjects` for `subject`, and `QUOTA_LIMITS` for the names of `limits`."""

    subject: str
    limits: Mapping[str, int]


QUOTA_LIMITS: Mapping[str, str] = MappingProxyType(
    {
        "bytes_in_per_second": "request bytes",
        "bytes_out_per_second": "response bytes",
        "requests_per_second": "requests of any kind",
        "connections": "concurrent connections per broker",
        "partitions": "created per hour",
        "producer_ids": "created per hour",
        "groups": "consumer groups joined at a time",
    }
)
"""What a quota can bound, and what is counted."""
LEAST_QUOTAS: Mapping[str, int] = MappingProxyType(
    {"bytes_in_per_second": 1024, "bytes_out_per_second": 1024, "requests_per_second": 1, "connections": 1}
)
"""With less nobody could come back and undo it; who is to have nothing needs no quota but a rule that denies."""


class SecurityView(msgspec.Struct, frozen=True, dict=True):
    """All of it, immutable. `index` is the command that changed it last: what is derived from a view is good as long as
    that stays. `secret`: random, of the cluster; see `flyq.security.authn.scram`."""

    enabled: bool = False
    secret: bytes = b""
    users: Mapping[str, User] = MappingProxyType({})
    tokens: Mapping[str, Token] = MappingProxyType({})
    acls: tuple[Acl, ...] = ()
    quotas: Mapping[str, Quota] = MappingProxyType({})
    index: int = 0
    """0 = nothing was ever set."""

    def user(self, name: str) -> User | None:
        """The user of this name, without `User:`."""
        return self.users.get(name)

    def token(self, token_id: str) -> Token | None:
        return self.tokens.get(token_id)

    def rules(self, principal: str, kind: ResourceKind) -> tuple[Acl, ...]:
        """Those that are about this principal, by name or as one of all, and this kind of resource."""
        subjects = (principal, EVERY_USER) if principal.startswith(USER_PREFIX) else (principal,)
        found = self._by_subject
        return tuple(
            [acl for who in subjects for what in (kind, ResourceKind.ALL) for acl in found.get((who, what), ())]
        )

    @cached_property
    def _by_subject(self) -> dict[tuple[str, ResourceKind], tuple[Acl, ...]]:
        found: dict[tuple[str, ResourceKind], list[Acl]] = {}
        for acl in self.acls:
            found.setdefault((acl.principal, acl.resource_kind), []).append(acl)
        return {subject: tuple(rules) for subject, rules in found.items()}


NO_SECURITY = SecurityView()
"""Of a cluster that was made without: everybody may do everything."""


def check_user_name(name: str) -> str:
    """Return `name`, or raise `InvalidName`."""
    if len(name) > MAX_USER_NAME or not _USER.match(name):
        raise InvalidName(
            f"a user name must have 1 to {MAX_USER_NAME} characters from A-Z a-z 0-9 . _ @ + -, not {name[:80]!r}"
        )
    return name


def user_principal(name: str) -> str:
    return USER_PREFIX + name


def check_principal(principal: str, *, every: bool = False) -> str:
    """Return `principal`, or raise `InvalidName`. `every`: `User:*` will do too."""
    if principal != ANONYMOUS and not (every and principal == EVERY_USER):
        if not principal.startswith(USER_PREFIX):
            raise InvalidName(f"a principal must be {USER_PREFIX}NAME or {ANONYMOUS}, not {principal[:80]!r}")
        check_user_name(principal.removeprefix(USER_PREFIX))
    return principal


def check_pattern(kind: ResourceKind, pattern: str, prefix: bool) -> None:
    """Raise `InvalidName` for what can be no resource's name, nor the beginning of one."""
    form = _PATTERNS.get(kind)
    if pattern == "*" and not prefix:
        return
    if form is None:
        names = f"{CLUSTER} or *" if kind == ResourceKind.CLUSTER else "*"
        if prefix or kind != ResourceKind.CLUSTER or pattern != CLUSTER:
            raise InvalidName(f"the pattern of an ACL on {kind} must be {names}, not {pattern[:80]!r}")
    elif not form.match(pattern) or len(pattern) > MAX_ACL_PATTERN:
        raise InvalidName(f"{pattern[:80]!r} is not a valid {kind} name or prefix")


def resource_name(data: bytes) -> str:
    """The name by which rules know a group, whose id is bytes of any kind: printable ASCII as it is, every other byte,
    the backslash and `*` as `\\xNN`."""
    return "".join(chr(b) if 32 < b < 127 and b not in b"\\*" else f"\\x{b:02x}" for b in data)


class Credential(StrEnum):
    """What somebody has shown."""

    PASSWORD = "password"
    TOKEN = "token"
    CERTIFICATE = "certificate"


class Session(msgspec.Struct, frozen=True):
    """`name`: of the user, or the token's id. `proof`: what the cluster held of the credential at that time; when that
    is another one, or gone, the session is over. `scopes`: of the token. `ends_ms`: wall clock, 0 = when the credential
    does."""

    principal: str
    credential: Credential
    name: str
    proof: int | bytes = 0
    scopes: tuple[Operation, ...] = ()
    ends_ms: int = 0
