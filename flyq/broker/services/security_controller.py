"""What administrators change about users, tokens, rules and quotas. As `controller` does for topics: checked here,
decided where the command is applied.
"""

from __future__ import annotations

import ipaddress
import secrets
from typing import Any

from flyq.broker.cluster.proposer import Proposer
from flyq.broker.services.interfaces import Services
from flyq.metadata.commands.commands import Command, SetFeatureLevel
from flyq.metadata.commands.security_commands import (
    SECURITY_LEVEL,
    AclEntry,
    AlterAcls,
    AlterQuota,
    AlterToken,
    AlterUser,
    CreateToken,
    CreateUser,
    DeleteToken,
    DeleteUser,
    Scram,
    SwitchSecurity,
)
from flyq.metadata.controller.security import super_users
from flyq.model.errors import InvalidRequest, NotAuthorized, UnknownToken
from flyq.model.messages import security as s
from flyq.model.nearest import did_you_mean
from flyq.model.security import (
    LEAST_QUOTAS,
    MIN_SCRAM_ITERATIONS,
    QUOTA_LIMITS,
    SecurityView,
    check_principal,
    user_principal,
)
from flyq.security.authz.permissions import OPERATIONS

ADDRESS = "address:"


class SecurityController:
    """All methods raise `FlyqError`; a change that is returned is in effect on this broker, unless it was a `dry_run`.
    `deadline` is the loop's time."""

    def __init__(self, services: Services) -> None:
        self._services = services
        self._proposer = Proposer(services)

    @property
    def view(self) -> SecurityView:
        """What is in effect."""
        return self._services.image().security

    async def change_user(self, change: s.UserChange, deadline: float, *, dry_run: bool = False) -> None:
        """Raises `UserExists`, `UnknownUser`, `InvalidName`."""
        if change.change is s.Change.DELETE:
            await self._propose(DeleteUser(change.name), deadline, dry_run)
            return
        scram = _scram(change.scram)
        if change.change is s.Change.CREATE:
            await self._propose(CreateUser(change.name, self._services.wall_ms(), scram), deadline, dry_run)
        else:
            await self._propose(AlterUser(change.name, scram), deadline, dry_run)

    async def change_token(self, change: s.TokenChange, deadline: float, *, dry_run: bool = False) -> None:
        """Raises `UnknownToken` for one of another user, too: who may change it is judged by the user named; and
        `InvalidRequest` for a note that cannot be kept."""
        if change.note is not None and not (change.note.isascii() and (change.note + " ").isprintable()):
            raise InvalidRequest("the note of a token is plain text on one line: printable ASCII")
        if change.change is s.Change.CREATE:
            await self._propose(self._new_token(change), deadline, dry_run)
            return
        await self._proposer.refresh(deadline)
        token = self.view.token(change.token_id)
        if token is None or token.principal != user_principal(change.user):
            raise UnknownToken(f"user {change.user} has no token {change.token_id}")
        if change.change is s.Change.DELETE:
            await self._propose(DeleteToken(change.token_id), deadline, dry_run)
        else:
            command = AlterToken(change.token_id, change.expires_ms, change.scopes, change.note)
            await self._propose(command, deadline, dry_run)

    def _new_token(self, change: s.TokenChange) -> CreateToken:
        if change.hash is None:
            raise InvalidRequest("a new token needs the hash of its secret")
        return CreateToken(
            change.token_id,
            change.user,
            change.hash,
            self._services.wall_ms(),
            change.expires_ms or 0,
            list(change.scopes or ()),
            change.note or "",
        )

    async def change_acls(self, change: s.AlterAclsRequest, asker: str, deadline: float) -> s.AlterAclsResponse:
        """Raises `InvalidName`, and `NotAuthorized` for who would lock himself out by switching access control on."""
        for acl in change.add:
            if acl.operation not in OPERATIONS[acl.resource_kind]:
                known = ", ".join(sorted(OPERATIONS[acl.resource_kind]))
                raise InvalidRequest(f"nothing asks for {acl.operation} on {acl.resource_kind}; there are {known}")
        reply: dict[str, Any] = {}
        if change.add or change.remove:
            command = AlterAcls([_entry(acl) for acl in change.add], [_entry(acl) for acl in change.remove])
            reply = await self._propose(command, deadline, change.validate_only)
        if change.enabled is not None:
            if change.enabled and asker not in super_users(self.view):
                raise NotAuthorized(
                    f"{asker} could not undo it: log in as a user who has the rule to do everything (all on all *), "
                    "then switch access control on"
                )
            command_ = SwitchSecurity(change.enabled, secrets.token_bytes(32), self._services.wall_ms())
            await self._propose(command_, deadline, change.validate_only)
        return s.AlterAclsResponse(**reply)

    async def change_quota(self, change: s.AlterQuotaRequest, deadline: float) -> dict[str, int]:
        """All limits of the subject now. Raises `InvalidRequest`, `InvalidName`."""
        for name in change.set_limits:
            if name not in QUOTA_LIMITS:
                raise InvalidRequest(f"there is no limit {name[:100]!r}{did_you_mean(name, QUOTA_LIMITS)}")
        for name, least in LEAST_QUOTAS.items():
            if change.set_limits.get(name, least) < least:
                raise InvalidRequest(f"{name} is at least {least}; to keep somebody out, deny it by a rule")
        command = AlterQuota(quota_subject(change.subject), change.set_limits, change.remove_limits)
        limits: dict[str, int] = (await self._propose(command, deadline, change.validate_only))["limits"]
        return limits

    async def _propose(self, command: Command, deadline: float, dry_run: bool) -> dict[str, Any]:
        """M9: the first of these commands raises the feature level, and none before it: who never uses them can go back
        to an older version."""
        if dry_run:
            await self._proposer.refresh(deadline)
        first = SetFeatureLevel(SECURITY_LEVEL) if self._services.image().feature_level < SECURITY_LEVEL else None
        if dry_run:
            return self._proposer.try_out(command, after=first)
        if first is not None:
            await self._proposer.propose(first, deadline=deadline)
        return await self._proposer.propose(command, deadline=deadline)


def quota_subject(text: str) -> str:
    """The one way to write a subject. Raises `InvalidName`, `InvalidRequest`."""
    if not text.startswith(ADDRESS):
        return check_principal(text, every=True)
    address = text.removeprefix(ADDRESS)
    if address == "*":
        return text
    try:
        network = ipaddress.ip_network(address)
    except ValueError as error:
        raise InvalidRequest(f"{address[:100]!r} is no address or network: {error}"[:300]) from None
    return f"{ADDRESS}{network.network_address if network.num_addresses == 1 else network}"


def _scram(scram: s.Scram | None) -> Scram | None:
    if scram is None:
        return None
    if scram.iterations < MIN_SCRAM_ITERATIONS:
        raise InvalidRequest(f"{scram.iterations} iterations are too few, at least {MIN_SCRAM_ITERATIONS} are safe")
    return Scram(scram.salt, scram.iterations, scram.stored_key, scram.server_key)


def _entry(acl: s.AclInfo) -> AclEntry:
    return AclEntry(acl.principal, acl.operation, acl.resource_kind, acl.pattern, acl.prefix, acl.allow)
