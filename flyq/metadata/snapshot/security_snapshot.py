"""The users, tokens, ACLs and quotas of a metadata snapshot. Arrays are sorted, so the encoding is deterministic.

security = [enabled, secret, index, [user ...], [token ...], [acl ...], [quota ...]]
user     = [name, created_ms, changed_index, null or [salt, iterations, stored_key, server_key]]
token    = [id, principal, hash, [operation ...], expires_ms, created_ms, note]
acl      = [principal, operation, resource kind, pattern, prefix, allow]
quota    = [subject, {limit: number}]

In `security`, `secret` is the cluster's random secret for SCRAM, and `index` is the Raft index of the last change.

The fourth element of `user` is the SCRAM-SHA-256 credential. From snapshot version 6, a SCRAM-SHA-512 credential may
follow it, and then `true` if the two credentials have separate passwords. From version 9, a user whose password was
rotated has both of these fields, then the previous `user` and the time when its password expires.

From version 11, once a user has been deleted, `security` ends with `{user name: deletion time}` and `forgotten_ms`.
"""

from __future__ import annotations

from types import MappingProxyType
from typing import Any

import msgspec

from flyq.model.errors import CorruptState
from flyq.model.security import Acl, Operation, Quota, ResourceKind, ScramCredential, SecurityView, Token, User

ScramRow = tuple[bytes, int, bytes, bytes]
TokenRow = tuple[str, str, bytes, list[Operation], int, int, str]
AclRow = tuple[str, Operation, ResourceKind, str, bool, bool]
QuotaRow = tuple[str, dict[str, int]]


class UserRow(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    name: str
    created_ms: int
    changed_index: int
    scram: ScramRow | None
    scram_sha512: ScramRow | None = None
    separate_passwords: bool = False
    previous: UserRow | None = None
    previous_expires_ms: int = 0


class SecurityRow(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    """`security` in the format above."""

    enabled: bool
    secret: bytes
    index: int
    users: list[UserRow]
    tokens: list[TokenRow]
    acls: list[AclRow]
    quotas: list[QuotaRow]
    revocations: dict[str, int] = {}
    forgotten_ms: int = 0


def security_fields(view: SecurityView) -> list[Any]:
    """Convert the security state to plain values for the snapshot."""
    users = [_user_fields(user) for _, user in sorted(view.users.items())]
    tokens = [
        [t.token_id, t.principal, t.hash, [str(s) for s in t.scopes], t.expires_ms, t.created_ms, t.note]
        for _, t in sorted(view.tokens.items())
    ]
    acls = [[a.principal, str(a.operation), str(a.resource_kind), a.pattern, a.prefix, a.allow] for a in view.acls]
    quotas = [[q.subject, dict(q.limits)] for _, q in sorted(view.quotas.items())]
    fields = [view.enabled, view.secret, view.index, users, tokens, acls, quotas]
    if view.revocations or view.forgotten_ms:
        fields += [dict(sorted(view.revocations.items())), view.forgotten_ms]
    return fields


def security_from(row: SecurityRow) -> SecurityView:
    """Build the security state from a decoded row. Raises `CorruptState` if the row is inconsistent."""
    users = {user.name: _user(user) for user in row.users}
    tokens = {item[0]: Token(*item[:3], tuple(item[3]), *item[4:]) for item in row.tokens}
    acls = tuple(Acl(*item) for item in row.acls)
    quotas = {subject: Quota(subject, MappingProxyType(limits)) for subject, limits in row.quotas}
    if (
        (len(users), len(tokens), len(quotas)) != (len(row.users), len(row.tokens), len(row.quotas))
        or list(acls) != sorted(set(acls))
        or row.index < 1
    ):
        raise CorruptState("the metadata snapshot lists a user, token, ACL or quota twice or out of order")
    return SecurityView(
        row.enabled,
        row.secret,
        MappingProxyType(users),
        MappingProxyType(tokens),
        acls,
        MappingProxyType(quotas),
        row.index,
        MappingProxyType(row.revocations),
        row.forgotten_ms,
    )


def _user_fields(user: User) -> list[Any]:
    sha256, sha512 = (scram and list(msgspec.structs.astuple(scram)) for scram in (user.scram, user.scram_sha512))
    fields = [user.name, user.created_ms, user.changed_index, sha256]
    if user.previous is not None:
        return [*fields, sha512, user.separate_passwords, _user_fields(user.previous), user.previous_expires_ms]
    return [*fields, *([sha512] if sha512 else []), *([True] if user.separate_passwords else [])]


def _user(row: UserRow) -> User:
    return User(
        row.name,
        _credential(row.scram),
        row.created_ms,
        row.changed_index,
        _credential(row.scram_sha512),
        row.separate_passwords,
        None if row.previous is None else _user(row.previous),
        row.previous_expires_ms,
    )


def _credential(row: ScramRow | None) -> ScramCredential | None:
    return None if row is None else ScramCredential(*row)
