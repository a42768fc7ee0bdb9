"""Users, tokens, rules and quotas. Part of `Admin`.

Passwords and tokens never leave the client: the cluster gets what is needed to check them.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from flyq.client.admin.cluster import ClusterAdmin
from flyq.model.errors import FlyqError, UnknownToken, error_from_code
from flyq.model.messages import security as s
from flyq.model.security import Acl, Operation, ResourceKind
from flyq.protocol import apis
from flyq.security.authn.scram import SALT_BYTES, make_credential
from flyq.security.authn.tokens import ID_BYTES, SECRET_BYTES, secret_hash, token_text

_TIMEOUT_MS = 30_000


class SecurityAdmin(ClusterAdmin):
    """See the module. With `validate_only` everything is checked and nothing changed."""

    # -- users --------------------------------------------------------------------------------------------

    async def describe_users(self) -> dict[str, s.UserInfo]:
        """Users by name: whether they have a password, since when, how many tokens."""
        found: dict[str, s.UserInfo] = {}
        after = ""
        while True:
            page = await self._ask(apis.DESCRIBE_USERS, s.DescribeUsersRequest(after), s.DescribeUsersResponse)
            found.update((user.name, user) for user in page.users)
            after = page.next_page
            if not after:
                return found

    async def create_user(self, name: str, password: str | None = None, *, validate_only: bool = False) -> None:
        """Without a password it logs in by certificate or token. Raises `UserExists`, `InvalidName`."""
        await self._change_user(s.UserChange(s.Change.CREATE, name, await _scram(password)), validate_only)

    async def alter_user(self, name: str, password: str | None, *, validate_only: bool = False) -> None:
        """Another password, or none. Who logged in with the old one has to do so again. Raises `UnknownUser`."""
        await self._change_user(s.UserChange(s.Change.ALTER, name, await _scram(password)), validate_only)

    async def delete_user(self, name: str, *, validate_only: bool = False) -> None:
        """Delete a user with its tokens, rules and quota. Raises `UnknownUser`."""
        await self._change_user(s.UserChange(s.Change.DELETE, name), validate_only)

    async def _change_user(self, change: s.UserChange, validate_only: bool) -> None:
        request = s.AlterUsersRequest([change], _TIMEOUT_MS, validate_only)
        response = await self._once(apis.ALTER_USERS, request, s.AlterUsersResponse, _TIMEOUT_MS)
        _raise(response.users)

    # -- tokens -------------------------------------------------------------------------------------------

    async def describe_tokens(self) -> dict[str, s.TokenInfo]:
        """Tokens by id: whose, for what, until when."""
        found: dict[str, s.TokenInfo] = {}
        after = ""
        while True:
            page = await self._ask(apis.DESCRIBE_TOKENS, s.DescribeTokensRequest(after), s.DescribeTokensResponse)
            found.update((token.token_id, token) for token in page.tokens)
            after = page.next_page
            if not after:
                return found

    async def create_token(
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
        token_id, secret = secrets.token_hex(ID_BYTES), secrets.token_bytes(SECRET_BYTES)
        change = s.TokenChange(s.Change.CREATE, user, token_id, secret_hash(secret), list(scopes), expires_ms, note)
        await self._change_token(change, validate_only)
        return token_text(token_id, secret)

    async def alter_token(
        self,
        token_id: str,
        *,
        expires_ms: int | None = None,
        scopes: Sequence[Operation] | None = None,
        note: str | None = None,
        validate_only: bool = False,
    ) -> None:
        """Change what is given. Raises `UnknownToken`."""
        user = await self._owner(token_id)
        wanted = None if scopes is None else list(scopes)
        change = s.TokenChange(s.Change.ALTER, user, token_id, None, wanted, expires_ms, note)
        await self._change_token(change, validate_only)

    async def delete_token(self, token_id: str, *, validate_only: bool = False) -> None:
        """It is not good for anything any more. Raises `UnknownToken`."""
        await self._change_token(s.TokenChange(s.Change.DELETE, await self._owner(token_id), token_id), validate_only)

    async def _owner(self, token_id: str) -> str:
        token = (await self.describe_tokens()).get(token_id)
        if token is None:
            raise UnknownToken(f"there is no token {token_id[:100]!r}")
        return token.user

    async def _change_token(self, change: s.TokenChange, validate_only: bool) -> None:
        request = s.AlterTokensRequest([change], _TIMEOUT_MS, validate_only)
        response = await self._once(apis.ALTER_TOKENS, request, s.AlterTokensResponse, _TIMEOUT_MS)
        _raise(response.tokens)

    # -- rules --------------------------------------------------------------------------------------------

    async def describe_acls(self) -> list[Acl]:
        """All rules, sorted. Whether they are enforced, `are_acls_enforced` tells."""
        found: list[Acl] = []
        after: s.AclInfo | None = None
        while True:
            page = await self._ask(apis.DESCRIBE_ACLS, s.DescribeAclsRequest(after), s.DescribeAclsResponse)
            found += map(_acl, page.acls)
            if not page.more:
                return found
            after = page.acls[-1]

    async def are_acls_enforced(self) -> bool:
        """False = everybody may do everything."""
        page: s.DescribeAclsResponse = await self._ask(
            apis.DESCRIBE_ACLS, s.DescribeAclsRequest(), s.DescribeAclsResponse
        )
        return page.enabled

    async def alter_acls(
        self, add: Iterable[Acl] = (), remove: Iterable[Acl] = (), *, validate_only: bool = False
    ) -> tuple[int, int]:
        """Add rules and take others away, in one step; how many were added, and removed. Raises `InvalidName`."""
        request = s.AlterAclsRequest(list(map(_info, add)), list(map(_info, remove)), None, _TIMEOUT_MS, validate_only)
        found = await self._once(apis.ALTER_ACLS, request, s.AlterAclsResponse, _TIMEOUT_MS)
        return found.added, found.removed

    async def enforce_acls(self, enforced: bool, *, validate_only: bool = False) -> None:
        """From now on what no rule allows is denied, or everybody may do everything. Raises `NotAuthorized` for who has
        not logged in as a user that may do everything."""
        request = s.AlterAclsRequest(enabled=enforced, timeout_ms=_TIMEOUT_MS, validate_only=validate_only)
        await self._once(apis.ALTER_ACLS, request, s.AlterAclsResponse, _TIMEOUT_MS)

    async def check_access(
        self, principal: str, operation: Operation, resource_kind: ResourceKind, name: str
    ) -> s.CheckAccessResponse:
        """May this principal do that, and which rule says so?"""
        request = s.CheckAccessRequest(principal, operation, resource_kind, name)
        found: s.CheckAccessResponse = await self._ask(apis.CHECK_ACCESS, request, s.CheckAccessResponse)
        return found

    # -- quotas -------------------------------------------------------------------------------------------

    async def describe_quotas(self) -> dict[str, dict[str, int]]:
        """Limits by subject."""
        found: dict[str, dict[str, int]] = {}
        after = ""
        while True:
            page = await self._ask(apis.DESCRIBE_QUOTAS, s.DescribeQuotasRequest(after), s.DescribeQuotasResponse)
            found.update((quota.subject, quota.limits) for quota in page.quotas)
            after = page.next_page
            if not after:
                return found

    async def alter_quota(
        self,
        subject: str,
        set: Mapping[str, int] | None = None,
        remove: Sequence[str] = (),
        *,
        validate_only: bool = False,
    ) -> dict[str, int]:
        """Set limits of a principal, of `User:*` (each user by itself) or of `address:10.0.0.0/8`, and take others
        away; all of its limits then. Raises `InvalidRequest`, `InvalidName`."""
        request = s.AlterQuotaRequest(subject, dict(set or {}), list(remove), _TIMEOUT_MS, validate_only)
        found: s.AlterQuotaResponse = await self._once(apis.ALTER_QUOTA, request, s.AlterQuotaResponse, _TIMEOUT_MS)
        return found.limits


async def _scram(password: str | None) -> s.Scram | None:
    if password is None:
        return None
    made = await asyncio.to_thread(make_credential, password, secrets.token_bytes(SALT_BYTES))
    return s.Scram(made.salt, made.iterations, made.stored_key, made.server_key)


def _raise(results: Sequence[Any]) -> None:
    for result in results:
        if result.error:
            error: FlyqError = error_from_code(result.error, result.message, result.details)
            raise error


def _acl(info: s.AclInfo) -> Acl:
    return Acl(info.principal, info.operation, info.resource_kind, info.pattern, info.prefix, info.allow)


def _info(acl: Acl) -> s.AclInfo:
    return s.AclInfo(acl.principal, acl.operation, acl.resource_kind, acl.pattern, acl.prefix, acl.allow)
