"""Users, tokens, sessions, ACLs and quotas, and `SecurityView`, through which `flyq.security` reads them.

All text is ASCII because it is part of the replicated cluster metadata. A principal is `User:NAME`, or `anonymous` for
a client that is not authenticated.
"""

from __future__ import annotations

import re
from bisect import bisect_left, bisect_right
from collections.abc import Mapping
from enum import StrEnum
from functools import cached_property
from operator import attrgetter
from types import MappingProxyType
from typing import NamedTuple

import msgspec

from flyq.model.errors import InvalidName
from flyq.model.limits import MAX_ACL_PATTERN, MAX_USER_NAME
from flyq.model.pattern_index import PatternIndex

ANONYMOUS = "anonymous"
USER_PREFIX = "User:"
EVERY_USER = "User:*"
"""In ACLs and quotas, every authenticated principal. It does not include `anonymous`."""
DEAD_LETTER_WRITER = "Broker:dead-letters"
"""The principal with which brokers write dead letters (Q7) and read receipts. No client or ACL can have it."""
CLUSTER = "cluster"
"""The name of the only resource of kind `cluster`."""
SCRAM_ITERATIONS = 16_384
"""PBKDF2 iterations for new credentials: four times RFC 7677's minimum, and about 6 ms of client time per login."""
MIN_SCRAM_ITERATIONS = 4_096
MAX_SCRAM_ITERATIONS = 1_000_000
"""Clients refuse a higher count, because a malicious server could otherwise keep them busy indefinitely."""
MAX_PASSWORD_OVERLAP_MS = 366 * 24 * 3_600_000
"""How long the previous password may stay valid after a rotation."""
MAX_REVOCATIONS_PER_COMMAND = 1_000

_USER = re.compile(r"[A-Za-z0-9._@+-]+\Z")
_ESCAPED = re.compile(r"(?:[!-)+-\[\]-~]|\\x[0-9a-f]{2})+\Z")
_PATTERNS = {
    "topic": re.compile(r"[A-Za-z0-9._-]+\Z"),
    "group": _ESCAPED,
    "transactional_id": _ESCAPED,
    "user": _USER,
}
"""The valid resource names of each kind. Group ids and transactional ids are escaped with `resource_name`."""


class Operation(StrEnum):
    """An operation that a principal performs on a resource."""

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
    """The kind of resource that an ACL applies to.

    The cluster's only name is `cluster`. `ALL` is used in ACLs, with the pattern `*`, to match every resource.
    """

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
    """The stored form of a password (RFC 5802). It is enough to verify a login, but not to perform one."""

    salt: bytes
    iterations: int
    stored_key: bytes
    server_key: bytes


class User(msgspec.Struct, frozen=True):
    """A user. Without a SCRAM credential, it can authenticate only by certificate or token.

    `changed_index` is the Raft index of the last credential change. Connections that logged in with an earlier password
    must log in again, unless that password is `previous`.
    """

    name: str
    scram: ScramCredential | None = None
    created_ms: int = 0
    changed_index: int = 0
    scram_sha512: ScramCredential | None = None
    """Only for logins with SCRAM-SHA-512. All other password checks use `scram`."""
    separate_passwords: bool = False
    """The user has both credentials, and they were set by separate commands, so their passwords may differ."""
    previous: User | None = None
    """The user before its password was rotated. Its credentials have the same salts as the current ones."""
    previous_expires_ms: int = 0

    def valid_previous(self, now_ms: int) -> User | None:
        """Return `previous` if its password is still valid."""
        return self.previous if now_ms < self.previous_expires_ms else None

    def credential(self, algorithm: ScramHash) -> ScramCredential | None:
        return self.scram if algorithm is ScramHash.SHA_256 else self.scram_sha512


class Token(msgspec.Struct, frozen=True):
    """A user's access token.

    Attributes:
        hash: The SHA-256 of the token's random secret.
        scopes: The operations that the token is limited to. If empty, the token has all rights of its principal.
        expires_ms: The wall clock time of expiry, or 0 for never.
    """

    token_id: str
    principal: str
    hash: bytes
    scopes: tuple[Operation, ...] = ()
    expires_ms: int = 0
    created_ms: int = 0
    note: str = ""


class Acl(msgspec.Struct, frozen=True, order=True):
    """An access control entry. `pattern` is a resource name, a name prefix if `prefix` is set, or `*` for all names."""

    principal: str
    operation: Operation
    resource_kind: ResourceKind
    pattern: str
    prefix: bool = False
    allow: bool = True

    def __str__(self) -> str:
        verb = "allow" if self.allow else "deny"
        pattern = f"{self.pattern}*" if self.prefix else self.pattern
        return f"{verb} {self.principal} {self.operation} on {self.resource_kind} {pattern}"


class _IndexedAcls(NamedTuple):
    """The ACLs that have one `principal` and one `resource_kind`, and the operations that they allow and deny."""

    patterns: PatternIndex[Acl]
    allowed: frozenset[Operation]
    denied: frozenset[Operation]


_PRINCIPAL = attrgetter("principal")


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
"""The name of each limit that a quota can have, and a description of what it counts."""
MIN_QUOTAS: Mapping[str, int] = MappingProxyType(
    {"bytes_in_per_second": 1024, "bytes_out_per_second": 1024, "requests_per_second": 1, "connections": 1}
)
"""The lowest allowed limits. With less, a user could not connect to undo the quota. To block a user, use a deny ACL."""


class SecurityView(msgspec.Struct, frozen=True, dict=True):
    """The immutable security state of a cluster.

    `index` is the Raft index of the last change, so anything derived from a view stays valid until `index` changes.
    `secret` is a random key that all brokers share, for signatures and for SCRAM (see `flyq.security.authn.scram`).
    """

    enabled: bool = False
    secret: bytes = b""
    users: Mapping[str, User] = MappingProxyType({})
    tokens: Mapping[str, Token] = MappingProxyType({})
    acls: tuple[Acl, ...] = ()
    """Sorted, and without duplicates. Lookups rely on the order."""
    quotas: Mapping[str, Quota] = MappingProxyType({})
    index: int = 0
    """0 if security has never been configured."""
    revocations: Mapping[str, int] = MappingProxyType({})
    """By user name, the time of its last deletion. Certificates and OAuth tokens issued up to then are refused."""
    forgotten_ms: int = 0
    """The latest time that was dropped from `revocations` to limit its size, or 0."""

    def revocation_of_new_user(self, name: str) -> int:
        """Return the time up to which a name that is not in use may have been deleted, or 0 if it never was."""
        return self.revocations.get(name, self.forgotten_ms)

    def user(self, name: str) -> User | None:
        """Return the user with this name, which has no `User:` prefix."""
        return self.users.get(name)

    def token(self, token_id: str) -> Token | None:
        return self.tokens.get(token_id)

    def matching_rules(self, principal: str, kind: ResourceKind, name: str | None) -> list[Acl]:
        """Return the ACLs that apply to a principal and a resource. If `name` is None, return those for `*`.

        The principal's own precede those for `User:*`. Within each, those for `kind` precede those for all kinds.
        """
        found: list[Acl] = []
        for indexed in self._applicable(principal, kind):
            found += sorted(indexed.patterns.matching(name))
        return found

    def operations_of_allow_rules(self, principal: str, kind: ResourceKind) -> set[Operation]:
        """Return the operations of the allow ACLs that apply to a principal and to some resource of this kind."""
        return {operation for indexed in self._applicable(principal, kind) for operation in indexed.allowed}

    def operations_of_deny_rules(self, principal: str, kind: ResourceKind) -> set[Operation]:
        """Like `operations_of_allow_rules`, for the deny ACLs."""
        return {operation for indexed in self._applicable(principal, kind) for operation in indexed.denied}

    @cached_property
    def allows_anonymous(self) -> bool:
        """Whether any ACL allows something to unauthenticated clients."""
        return any(indexed.allowed for indexed in self._index_of(ANONYMOUS).values())

    def _applicable(self, principal: str, kind: ResourceKind) -> list[_IndexedAcls]:
        found = []
        for subject in (principal, EVERY_USER) if principal.startswith(USER_PREFIX) else (principal,):
            by_kind = self._index_of(subject)
            if kind in by_kind:
                found.append(by_kind[kind])
            if ResourceKind.ALL in by_kind:
                found.append(by_kind[ResourceKind.ALL])
        return found

    def _index_of(self, subject: str) -> dict[ResourceKind, _IndexedAcls]:
        """Index a subject's ACLs at their first use, so that a new view costs nothing for the subjects not in use."""
        index = self._indexes.get(subject)
        if index is None:
            start = bisect_left(self.acls, subject, key=_PRINCIPAL)
            end = bisect_right(self.acls, subject, start, key=_PRINCIPAL)
            index = _index_by_kind(self.acls[start:end])
            # A client can ask about any principal, so remembering those without ACLs would take unlimited memory.
            if index or subject == EVERY_USER:
                self._indexes[subject] = index
        return index

    @cached_property
    def _indexes(self) -> dict[str, dict[ResourceKind, _IndexedAcls]]:
        return {}


def _index_by_kind(acls: tuple[Acl, ...]) -> dict[ResourceKind, _IndexedAcls]:
    by_kind: dict[ResourceKind, list[Acl]] = {}
    for acl in acls:
        by_kind.setdefault(acl.resource_kind, []).append(acl)
    return {
        kind: _IndexedAcls(
            PatternIndex(rules),
            frozenset(rule.operation for rule in rules if rule.allow),
            frozenset(rule.operation for rule in rules if not rule.allow),
        )
        for kind, rules in by_kind.items()
    }


NO_SECURITY = SecurityView()
"""The state of a cluster whose security was never configured. Everything is allowed."""


def check_user_name(name: str) -> str:
    """Return `name`, or raise `InvalidName`."""
    if len(name) > MAX_USER_NAME or not _USER.match(name):
        raise InvalidName(
            f"a user name must have 1 to {MAX_USER_NAME} characters from A-Z a-z 0-9 . _ @ + -, not {name[:80]!r}"
        )
    return name


def user_principal(name: str) -> str:
    return USER_PREFIX + name


def check_principal(principal: str, *, allow_wildcard: bool = False) -> str:
    """Return `principal`, or raise `InvalidName`. With `allow_wildcard`, `User:*` is accepted too."""
    if principal != ANONYMOUS and not (allow_wildcard and principal == EVERY_USER):
        if not principal.startswith(USER_PREFIX):
            raise InvalidName(f"a principal must be {USER_PREFIX}NAME or {ANONYMOUS}, not {principal[:80]!r}")
        check_user_name(principal.removeprefix(USER_PREFIX))
    return principal


def check_denied_name(kind: ResourceKind, name: str) -> None:
    """Raise `InvalidName` if the name or prefix of a new deny ACL, as the user wrote it, has a `*` that is no wildcard.

    Such an ACL would deny nothing. Stored ACLs and those from Kafka clients are not checked.
    """
    if "*" in name:
        literal = r", or write \x2a for the character itself" if _PATTERNS.get(kind) is _ESCAPED else ""
        raise InvalidName(
            f"a deny ACL for the {kind} {name[:80]!r} would deny nothing, because * is a wildcard only at the end of a "
            f"name; deny each name or a prefix{literal}"
        )


def check_pattern(kind: ResourceKind, pattern: str, prefix: bool) -> None:
    """Raise `InvalidName` unless `pattern` is `*`, or a valid name or prefix for this kind of resource."""
    name_regex = _PATTERNS.get(kind)
    if pattern == "*" and not prefix:
        return
    if name_regex is None:
        names = f"{CLUSTER} or *" if kind == ResourceKind.CLUSTER else "*"
        if prefix or kind != ResourceKind.CLUSTER or pattern != CLUSTER:
            raise InvalidName(f"the pattern of an ACL on {kind} must be {names}, not {pattern[:80]!r}")
    elif not name_regex.match(pattern) or len(pattern) > MAX_ACL_PATTERN:
        raise InvalidName(f"{pattern[:80]!r} is not a valid {kind} name or prefix")


def resource_name(data: bytes) -> str:
    """Convert an id of arbitrary bytes, such as a group id, to the name that ACLs use for it.

    Printable ASCII is kept. Spaces, backslashes, `*` and all other bytes become `\\xNN`.
    """
    return "".join(chr(b) if 32 < b < 127 and b not in b"\\*" else f"\\x{b:02x}" for b in data)


class Credential(StrEnum):
    """The kind of credential with which a client authenticated."""

    PASSWORD = "password"
    TOKEN = "token"
    CERTIFICATE = "certificate"
    OAUTH = "oauth"


class Session(msgspec.Struct, frozen=True):
    """The result of a successful authentication.

    Attributes:
        name: The user name, or the token id.
        proof: Identifies the credential as it was at login: a token's hash, or the user's `changed_index` (password)
            or `created_ms` (certificate or OAuth). The session ends when that value changes or the credential is
            deleted.
        scopes: The token's scopes.
        ends_ms: The wall clock time of expiry, or 0 if the session lasts as long as the credential.
        is_name_from_token: An OAuth token supplied the user's name, so the session ends if that user becomes a
            superuser, or an administrator of users or ACLs.
        subject: An OAuth token's claim `sub`, which distinguishes the people who share a user.
    """

    principal: str
    credential: Credential
    name: str
    proof: int | bytes = 0
    scopes: tuple[Operation, ...] = ()
    ends_ms: int = 0
    is_name_from_token: bool = False
    subject: str = ""
