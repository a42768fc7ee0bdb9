"""Admin operations on users, tokens, ACLs and quotas.

New passwords and tokens stay in the client; the cluster receives only SCRAM verifiers and token hashes.
"""

from __future__ import annotations

import logging
import secrets
from collections.abc import Iterable, Sequence
from contextlib import nullcontext
from datetime import datetime, timedelta
from typing import Any, NamedTuple

from msgspec.structs import astuple

from flyq.client.admin.base import BaseAdmin
from flyq.client.arguments import checked_methods, to_ms, to_timestamp
from flyq.client.cluster.connector import ClientConnector
from flyq.client.options import QuotaLimits
from flyq.host.clock import SystemClock
from flyq.host.concurrency.own_thread import in_own_thread
from flyq.model.errors import FlyqError, UnknownToken, UsageError, error_from_code
from flyq.model.messages import security as s
from flyq.model.security import (
    MAX_PASSWORD_OVERLAP_MS,
    SCRAM_ITERATIONS,
    Acl,
    Operation,
    ResourceKind,
    ScramHash,
    check_denied_name,
)
from flyq.protocol import apis
from flyq.security.authn.scram import SALT_BYTES, SASLPREP_WARNING, make_credential, saslprep
from flyq.security.authn.tokens import ID_BYTES, SECRET_BYTES, secret_hash, token_text

_log = logging.getLogger("flyq.client")

TIMEOUT_MS = 30_000


class NewToken(NamedTuple):
    """A token as a client sends it, and its expiry, which is 0 for never."""

    text: str
    expires_ms: int


@checked_methods
class SecurityAdmin(BaseAdmin):
    async def describe_users(self) -> dict[str, s.UserInfo]:
        """Return, by user name, whether each user has a password and how many tokens it has."""
        users: dict[str, s.UserInfo] = {}
        after = ""
        while True:
            page = await self._executor.read(apis.DESCRIBE_USERS, s.DescribeUsersRequest(after))
            users.update((user.name, user) for user in page.users)
            after = page.next_page
            if not after:
                return users

    async def create_user(self, name: str, password: str | None = None, *, validate_only: bool = False) -> None:
        """Create a user. Only a SCRAM verifier is sent, never the password.

        Args:
            name: The user name.
            password: The password, or `None` to allow only certificates and tokens.
            validate_only: Validate the request without applying it.

        Raises:
            UserExists: The user already exists.
            InvalidName: The name is invalid.
        """
        await self._change_user(s.UserChange(s.Change.CREATE, name, *await _scram_verifiers(password)), validate_only)

    async def alter_user(self, name: str, password: str | None, *, validate_only: bool = False) -> None:
        """Change a user's password, and close the connections that used the old one. See also `rotate_password`.

        A client that changes its own password continues with the new one.

        Args:
            name: The user name.
            password: The new password, or `None` to remove it.
            validate_only: Validate the request without applying it.

        Raises:
            UnknownUser: The user does not exist.
        """
        change = s.UserChange(s.Change.ALTER, name, *await _scram_verifiers(password))
        if password is None or (own := self._own_login(name, validate_only)) is None:
            await self._change_user(change, validate_only)
            return
        with own.changing_password(password):
            await self._change_user(change, validate_only)
        self._disconnect()

    async def rotate_password(
        self, name: str, password: str, *, overlap_ms: int | timedelta = 7 * 86_400_000, validate_only: bool = False
    ) -> None:
        """Change a user's password, and keep the previous one and its connections valid for a time.

        Repeating the call restarts that time. Passing the previous password exchanges the two.

        Args:
            name: The user name.
            password: The new password.
            overlap_ms: How long both passwords work, at most 366 days.
            validate_only: Validate the request without applying it.

        Raises:
            UnknownUser: The user does not exist.
            InvalidRequest: The user already has two other valid passwords, or the clocks of this machine and the
                broker conflict.
            UsageError: The password is not a string, or `overlap_ms` is out of range.
        """
        overlap_ms = to_ms(overlap_ms)
        if not isinstance(password, str):
            raise UsageError("the new password must be a string")
        if type(overlap_ms) is not int or not 0 < overlap_ms <= MAX_PASSWORD_OVERLAP_MS:
            raise UsageError(f"overlap_ms must be from 1 to {MAX_PASSWORD_OVERLAP_MS} (366 days), not {overlap_ms!r}")
        salts = await self._rotate(s.RotatePasswordRequest(name, validate_only=True))
        sha256, sha512 = await _scram_verifiers(password, salts.sha256, salts.sha512)
        request = s.RotatePasswordRequest(name, sha256, sha512, overlap_ms, TIMEOUT_MS, validate_only, _now_ms())
        own = self._own_login(name, validate_only)
        with nullcontext() if own is None else own.changing_password(password):
            await self._rotate(request)

    async def revoke_previous_password(self, name: str, *, validate_only: bool = False) -> None:
        """Revoke the password that `rotate_password` kept valid, if any, and close its connections.

        Args:
            name: The user name.
            validate_only: Validate the request without applying it.

        Raises:
            UnknownUser: The user does not exist.
        """
        await self._rotate(s.RotatePasswordRequest(name, validate_only=validate_only))
        if (own := self._own_login(name, validate_only)) is not None and own.has_changed_password:
            self._disconnect()

    async def delete_user(self, name: str, *, validate_only: bool = False) -> bool:
        """Delete a user with its tokens, ACLs and quotas, and revoke its certificates and OAuth tokens.

        Args:
            name: The user name.
            validate_only: Validate the request without applying it.

        Returns:
            True: these stay revoked if the name is used again.

        Raises:
            UnknownUser: The user does not exist.
        """
        return (await self._change_user(s.UserChange(s.Change.DELETE, name), validate_only)).revoked

    async def describe_tokens(self) -> dict[str, s.TokenInfo]:
        """Return each token's user, scopes and expiry time, by token ID."""
        tokens: dict[str, s.TokenInfo] = {}
        after = ""
        while True:
            page = await self._executor.read(apis.DESCRIBE_TOKENS, s.DescribeTokensRequest(after))
            tokens.update((token.token_id, token) for token in page.tokens)
            after = page.next_page
            if not after:
                return tokens

    async def create_token(
        self,
        user: str,
        *,
        expires_ms: int | datetime = 0,
        lifetime_ms: int | timedelta | None = None,
        scopes: Sequence[Operation] = (),
        note: str = "",
        validate_only: bool = False,
    ) -> str:
        """Create an API token.

        Args:
            user: The user that the token authenticates.
            expires_ms: The expiry time in milliseconds since the epoch, or 0 for never.
            lifetime_ms: Instead of `expires_ms`, how long the token lasts. A wrong clock cannot extend this.
            scopes: The operations that the token allows. Empty means all of the user's permissions.
            note: A description.
            validate_only: Validate the request without applying it.

        Returns:
            The token, which cannot be retrieved again. With `validate_only` it is not usable.

        Raises:
            UnknownUser: The user does not exist.
            InvalidRequest: With `lifetime_ms`, the clocks of this machine and the broker conflict.
        """
        token = await self._create_token(
            user,
            expires_ms=to_timestamp("expires_ms", expires_ms),
            lifetime_ms=to_ms(lifetime_ms),
            scopes=scopes,
            note=note,
            validate_only=validate_only,
        )
        return token.text

    async def alter_token(
        self,
        token_id: str,
        *,
        expires_ms: int | datetime | None = None,
        lifetime_ms: int | timedelta | None = None,
        scopes: Sequence[Operation] | None = None,
        note: str | None = None,
        validate_only: bool = False,
    ) -> None:
        """Change a token. Arguments that are `None` keep their current value.

        Args:
            token_id: The token ID.
            expires_ms: The expiry time in milliseconds since the epoch, or 0 for never.
            lifetime_ms: Instead of `expires_ms`, how long the token lasts from now. A wrong clock cannot extend this.
            scopes: The operations that the token allows.
            note: A description.
            validate_only: Validate the request without applying it.

        Raises:
            UnknownToken: The token does not exist.
            InvalidRequest: With `lifetime_ms`, the clocks of this machine and the broker conflict.
        """
        expires_ms, lifetime_ms = to_timestamp("expires_ms", expires_ms), to_ms(lifetime_ms)
        user = await self._token_owner(token_id)
        scope_list = None if scopes is None else list(scopes)
        change = s.TokenChange(s.Change.ALTER, user, token_id, None, scope_list, expires_ms, note)
        _set_lifetime(change, lifetime_ms, has_expiry=expires_ms is not None)
        await self._change_token(change, validate_only)

    async def delete_token(self, token_id: str, *, validate_only: bool = False) -> None:
        """Revoke a token.

        Args:
            token_id: The token ID.
            validate_only: Validate the request without applying it.

        Raises:
            UnknownToken: The token does not exist.
        """
        await self._change_token(
            s.TokenChange(s.Change.DELETE, await self._token_owner(token_id), token_id), validate_only
        )

    async def describe_acls(self) -> list[Acl]:
        """Return all ACLs, sorted, whether or not they are enforced."""
        acls: list[Acl] = []
        after: s.AclInfo | None = None
        while True:
            page = await self._executor.read(apis.DESCRIBE_ACLS, s.DescribeAclsRequest(after))
            acls += map(_acl, page.acls)
            if not page.more:
                return acls
            after = page.acls[-1]

    async def are_acls_enforced(self) -> bool:
        """Return whether ACLs are enforced. If not, every operation is allowed."""
        page = await self._executor.read(apis.DESCRIBE_ACLS, s.DescribeAclsRequest())
        return page.enabled

    async def alter_acls(
        self, add: Iterable[Acl] = (), remove: Iterable[Acl] = (), *, validate_only: bool = False
    ) -> tuple[int, int]:
        """Add and remove ACLs atomically.

        Args:
            add: ACLs to add.
            remove: ACLs to remove.
            validate_only: Validate the request without applying it.

        Returns:
            The numbers of ACLs added and removed.

        Raises:
            InvalidName: A principal or pattern is invalid.
        """
        add = list(add)
        for acl in add:
            if not acl.allow:
                check_denied_name(acl.resource_kind, acl.pattern.removesuffix("*"))
        request = s.AlterAclsRequest(
            list(map(_acl_info, add)), list(map(_acl_info, remove)), None, TIMEOUT_MS, validate_only
        )
        response = await self._executor.write(apis.ALTER_ACLS, request, TIMEOUT_MS)
        return response.added, response.removed

    async def enforce_acls(self, enforced: bool, *, validate_only: bool = False) -> None:
        """Enable or disable ACL enforcement.

        Args:
            enforced: If true, deny every operation that no ACL allows.
            validate_only: Validate the request without applying it.

        Raises:
            NotAuthorized: The caller is not authenticated as a user with all permissions.
        """
        request = s.AlterAclsRequest(enabled=enforced, timeout_ms=TIMEOUT_MS, validate_only=validate_only)
        await self._executor.write(apis.ALTER_ACLS, request, TIMEOUT_MS)

    async def check_access(
        self, principal: str, operation: Operation, resource_kind: ResourceKind, name: str
    ) -> s.CheckAccessResponse:
        """Check whether a principal may perform an operation.

        Args:
            principal: A principal such as `User:alice`.
            operation: The operation.
            resource_kind: The resource type.
            name: The resource name.

        Returns:
            The decision and the ACL that determined it.
        """
        request = s.CheckAccessRequest(principal, operation, resource_kind, name)
        return await self._executor.read(apis.CHECK_ACCESS, request)

    async def describe_quotas(self) -> dict[str, dict[str, int]]:
        """Return the quota limits by subject (a principal, client ID or network; see `alter_quota`)."""
        quotas: dict[str, dict[str, int]] = {}
        after = ""
        while True:
            page = await self._executor.read(apis.DESCRIBE_QUOTAS, s.DescribeQuotasRequest(after))
            quotas.update((quota.subject, quota.limits) for quota in page.quotas)
            after = page.next_page
            if not after:
                return quotas

    async def alter_quota(
        self,
        subject: str,
        set: QuotaLimits | None = None,
        remove: Sequence[str] = (),
        *,
        validate_only: bool = False,
    ) -> dict[str, int]:
        """Change the quotas of a subject.

        Args:
            subject: A principal, `User:*` (each user separately) or a network such as `address:10.0.0.0/8`. Rates
                can also be set for `default` (each principal, including `anonymous`), `client:ID`, `client:*`, and
                pairs such as `User:ann/client:ID`.
            set: Limits to set, by name.
            remove: Names of limits to remove.
            validate_only: Validate the request without applying it.

        Returns:
            All limits of the subject after the change.

        Raises:
            InvalidRequest: A limit is invalid.
            InvalidName: The subject is invalid.
        """
        limits: dict[str, Any] = dict(set or {})
        request = s.AlterQuotaRequest(subject, limits, list(remove), TIMEOUT_MS, validate_only)
        response = await self._executor.write(apis.ALTER_QUOTA, request, TIMEOUT_MS)
        return response.limits

    def _own_login(self, name: str, validate_only: bool) -> ClientConnector | None:
        """Return the client's connector if a change of this user's password affects it."""
        connector = self._cluster._connector
        if not validate_only and isinstance(connector, ClientConnector) and connector.uses_password_of(name):
            return connector
        return None

    def _disconnect(self) -> None:
        """The sessions have ended, so a broker would close each connection at its next request and fail that."""
        cluster = self._cluster
        for broker in cluster.cache.brokers:
            if (connection := cluster.ready_connection(broker)) is not None:
                connection.abort()

    async def _rotate(self, request: s.RotatePasswordRequest) -> s.RotatePasswordResponse:
        return await self._executor.write(apis.ROTATE_PASSWORD, request, request.timeout_ms)

    async def _change_user(self, change: s.UserChange, validate_only: bool) -> s.UserResult:
        request = s.AlterUsersRequest([change], TIMEOUT_MS, validate_only, _now_ms())
        response = await self._executor.write(apis.ALTER_USERS, request, TIMEOUT_MS)
        _raise_first_error(response.users)
        return response.users[0]

    async def _token_owner(self, token_id: str) -> str:
        token = (await self.describe_tokens()).get(token_id)
        if token is None:
            raise UnknownToken(f"unknown token {token_id[:100]!r}")
        return token.user

    async def _change_token(self, change: s.TokenChange, validate_only: bool) -> s.TokenResult:
        request = s.AlterTokensRequest([change], TIMEOUT_MS, validate_only, _now_ms())
        response = await self._executor.write(apis.ALTER_TOKENS, request, TIMEOUT_MS)
        _raise_first_error(response.tokens)
        return response.tokens[0]

    async def _create_token(
        self,
        user: str,
        *,
        expires_ms: int = 0,
        lifetime_ms: int | None,
        scopes: Sequence[Operation],
        note: str,
        validate_only: bool,
    ) -> NewToken:
        """Also return the expiry that the cluster has set."""
        token_id, secret = secrets.token_hex(ID_BYTES), secrets.token_bytes(SECRET_BYTES)
        change = s.TokenChange(s.Change.CREATE, user, token_id, secret_hash(secret), list(scopes), expires_ms, note)
        _set_lifetime(change, lifetime_ms, has_expiry=bool(expires_ms))
        result = await self._change_token(change, validate_only)
        return NewToken(token_text(token_id, secret), result.expires_ms or expires_ms)


def _now_ms() -> int:
    return max(0, SystemClock().wall_ms())


def _set_lifetime(change: s.TokenChange, lifetime_ms: int | None, *, has_expiry: bool) -> None:
    if lifetime_ms is None:
        return
    if has_expiry:
        raise UsageError("pass either expires_ms or lifetime_ms, not both")
    if type(lifetime_ms) is not int or not 0 < lifetime_ms <= s.MAX_LIFETIME_MS:
        raise UsageError(f"lifetime_ms must be from 1 to {s.MAX_LIFETIME_MS}, not {lifetime_ms!r}")
    change.lifetime_ms = lifetime_ms


async def _scram_verifiers(
    password: str | None, sha256_salt: s.ScramSalt | None = None, sha512_salt: s.ScramSalt | None = None
) -> tuple[s.Scram | None, s.ScramSha512 | None]:
    if password is None:
        return None, None

    async def derive(algorithm: ScramHash, salt: s.ScramSalt | None) -> tuple[Any, ...]:
        salt = salt or s.ScramSalt(secrets.token_bytes(SALT_BYTES), SCRAM_ITERATIONS)
        return astuple(await in_own_thread(make_credential, password, salt.salt, salt.iterations, algorithm))

    sha256, sha512 = await derive(ScramHash.SHA_256, sha256_salt), await derive(ScramHash.SHA_512, sha512_salt)
    if saslprep(password) != password:
        _log.warning(SASLPREP_WARNING)
    return s.Scram(*sha256), s.ScramSha512(*sha512)


def _raise_first_error(results: Sequence[Any]) -> None:
    for result in results:
        if result.error:
            error: FlyqError = error_from_code(result.error, result.message, result.details)
            raise error


def _acl(info: s.AclInfo) -> Acl:
    return Acl(info.principal, info.operation, info.resource_kind, info.pattern, info.prefix, info.allow)


def _acl_info(acl: Acl) -> s.AclInfo:
    return s.AclInfo(acl.principal, acl.operation, acl.resource_kind, acl.pattern, acl.prefix, acl.allow)
