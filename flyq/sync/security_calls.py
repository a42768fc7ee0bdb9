"""Users, tokens, rules and quotas for threads. Written by tools/write_sync.py."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from flyq.client.admin.security import SecurityAdmin as AsyncSecurityAdmin
from flyq.model.security import Acl, Operation, ResourceKind
from flyq.protocol.messages import security as s
from flyq.sync.background import Background


class SecurityCalls:
    """Part of `Admin`."""

    def __init__(self, background: Background, inner: AsyncSecurityAdmin) -> None:
        self._run = background.run
        self._inner = inner

    def describe_users(self) -> dict[str, s.UserInfo]:
        """Users by name: whether they have a password, since when, how many tokens."""
        return self._run(self._inner.describe_users)

    def create_user(self, name: str, password: str | None = None, *, validate_only: bool = False) -> None:
        """Without a password it logs in by certificate or token. Raises `UserExists`, `InvalidName`."""
        self._run(self._inner.create_user, name, password, validate_only=validate_only)

    def alter_user(self, name: str, password: str | None, *, validate_only: bool = False) -> None:
        """Another password, or none. Who logged in with the old one has to do so again. Raises `UnknownUser`."""
        self._run(self._inner.alter_user, name, password, validate_only=validate_only)

    def delete_user(self, name: str, *, validate_only: bool = False) -> None:
        """Delete a user with its tokens, rules and quota. Raises `UnknownUser`."""
        self._run(self._inner.delete_user, name, validate_only=validate_only)

    def describe_tokens(self) -> dict[str, s.TokenInfo]:
        """Tokens by id: whose, for what, until when."""
        return self._run(self._inner.describe_tokens)

    def create_token(
        self,
        user: str,
        *,
        expires_ms: int = 0,
        scopes: Sequence[Operation] = (),
        note: str = "",
        validate_only: bool = False,
    ) -> str:
        """A new token of a user; the answer is the only time that it can be seen (with `validate_only` it is good for
        nothing). `expires_ms`: time since 1970, 0 = never. `scopes`: operations that it is good for, none = all that
        the user may. Raises `UnknownUser`."""
        return self._run(
            self._inner.create_token, user, expires_ms=expires_ms, scopes=scopes, note=note, validate_only=validate_only
        )

    def alter_token(
        self,
        token_id: str,
        *,
        expires_ms: int | None = None,
        scopes: Sequence[Operation] | None = None,
        note: str | None = None,
        validate_only: bool = False,
    ) -> None:
        """Change what is given. Raises `UnknownToken`."""
        self._run(
            self._inner.alter_token,
            token_id,
            expires_ms=expires_ms,
            scopes=scopes,
            note=note,
            validate_only=validate_only,
        )

    def delete_token(self, token_id: str, *, validate_only: bool = False) -> None:
        """It is not good for anything any more. Raises `UnknownToken`."""
        self._run(self._inner.delete_token, token_id, validate_only=validate_only)

    def describe_acls(self) -> list[Acl]:
        """All rules, sorted. Whether they are enforced, `are_acls_enforced` tells."""
        return self._run(self._inner.describe_acls)

    def are_acls_enforced(self) -> bool:
        """False = everybody may do everything."""
        return self._run(self._inner.are_acls_enforced)

    def alter_acls(
        self, add: Iterable[Acl] = (), remove: Iterable[Acl] = (), *, validate_only: bool = False
    ) -> tuple[int, int]:
        """Add rules and take others away, in one step; how many were added, and removed. Raises `InvalidName`."""
        return self._run(self._inner.alter_acls, add, remove, validate_only=validate_only)

    def enforce_acls(self, enforced: bool, *, validate_only: bool = False) -> None:
        """From now on what no rule allows is denied, or everybody may do everything. Raises `NotAuthorized` for who has
        not logged in as a user that may do everything."""
        self._run(self._inner.enforce_acls, enforced, validate_only=validate_only)

    def check_access(
        self, principal: str, operation: Operation, resource_kind: ResourceKind, name: str
    ) -> s.CheckAccessResponse:
        """May this principal do that, and which rule says so?"""
        return self._run(self._inner.check_access, principal, operation, resource_kind, name)

    def describe_quotas(self) -> dict[str, dict[str, int]]:
        """Limits by subject."""
        return self._run(self._inner.describe_quotas)

    def alter_quota(
        self,
        subject: str,
        set: Mapping[str, int] | None = None,
        remove: Sequence[str] = (),
        *,
        validate_only: bool = False,
    ) -> dict[str, int]:
        """Set limits of a principal, of `User:*` (each user by itself) or of `address:10.0.0.0/8`, and take others
        away; all of its limits then. Raises `InvalidRequest`, `InvalidName`."""
        return self._run(self._inner.alter_quota, subject, set, remove, validate_only=validate_only)
