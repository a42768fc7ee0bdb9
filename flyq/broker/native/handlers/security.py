"""Users (41, 49), tokens (42, 43), rules (44 to 46) and quotas (47, 48): from the metadata, and by commands."""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from collections.abc import Awaitable, Callable, Iterable, Mapping
from functools import partial
from itertools import islice
from typing import Any, TypeAlias, TypeVar, cast

from flyq.broker.services.interfaces import Services
from flyq.broker.services.security_controller import SecurityController
from flyq.model.errors import FlyqError
from flyq.model.messages import security as s
from flyq.model.security import ANONYMOUS, EVERY_USER, USER_PREFIX, Acl, ResourceKind, check_principal
from flyq.protocol import apis
from flyq.protocol.apis import Api
from flyq.protocol.codec import error_fields
from flyq.protocol.request import Handler, Peer, Reply, Request
from flyq.security.authz.authorizer import decide

PAGE = 1_000
"""Users, tokens, rules or quotas of one answer: a kilobyte each at most."""

Sees: TypeAlias = Callable[[Peer, ResourceKind, str], bool]
"""May who asks know of it?"""
T = TypeVar("T")


def security_handlers(services: Services, sees: Sees) -> list[tuple[Api, Handler]]:
    """All of them."""
    handlers = SecurityHandlers(services, sees)
    return [
        (apis.DESCRIBE_USERS, handlers.describe_users),
        (apis.ALTER_USERS, handlers.alter_users),
        (apis.DESCRIBE_TOKENS, handlers.describe_tokens),
        (apis.ALTER_TOKENS, handlers.alter_tokens),
        (apis.DESCRIBE_ACLS, handlers.describe_acls),
        (apis.ALTER_ACLS, handlers.alter_acls),
        (apis.CHECK_ACCESS, handlers.check_access),
        (apis.DESCRIBE_QUOTAS, handlers.describe_quotas),
        (apis.ALTER_QUOTA, handlers.alter_quota),
    ]


class SecurityHandlers:
    """One method an API. Descriptions are answered at once, from the metadata that this broker has."""

    def __init__(self, services: Services, sees: Sees) -> None:
        self._controller = SecurityController(services)
        self._metrics = services.metrics
        self._sees = sees

    def describe_users(self, request: Request) -> Reply:
        """Raises nothing."""
        view = self._controller.view
        after = cast(s.DescribeUsersRequest, request.message).after
        counts: dict[str, int] = {}
        for token in view.tokens.values():
            counts[token.principal] = counts.get(token.principal, 0) + 1
        page, following = _page(view.users, after, lambda user: self._sees(request.peer, ResourceKind.USER, user.name))
        users = [
            s.UserInfo(user.name, user.scram is not None, user.created_ms, counts.get(USER_PREFIX + user.name, 0))
            for user in page
        ]
        return Reply(s.DescribeUsersResponse(users, following))

    async def alter_users(self, request: Request) -> Reply:
        """One result each."""
        message = cast(s.AlterUsersRequest, request.message)
        change = partial(self._controller.change_user, dry_run=message.validate_only)
        errors = await self._each("alter_users", message.users, change, message.timeout_ms)
        results = [
            s.UserResult(name=wanted.name, **_fields(error))
            for wanted, error in zip(message.users, errors, strict=True)
        ]
        return Reply(s.AlterUsersResponse(results))

    def describe_tokens(self, request: Request) -> Reply:
        """Raises nothing."""
        after = cast(s.DescribeTokensRequest, request.message).after
        page, following = _page(
            self._controller.view.tokens,
            after,
            lambda token: self._sees(request.peer, ResourceKind.USER, token.principal.removeprefix(USER_PREFIX)),
        )
        tokens = [
            s.TokenInfo(
                token.token_id,
                token.principal.removeprefix(USER_PREFIX),
                list(token.scopes),
                token.expires_ms,
                token.created_ms,
                token.note,
            )
            for token in page
        ]
        return Reply(s.DescribeTokensResponse(tokens, following))

    async def alter_tokens(self, request: Request) -> Reply:
        """One result each."""
        message = cast(s.AlterTokensRequest, request.message)
        change = partial(self._controller.change_token, dry_run=message.validate_only)
        errors = await self._each("alter_tokens", message.tokens, change, message.timeout_ms)
        results = [
            s.TokenResult(token_id=wanted.token_id, **_fields(error))
            for wanted, error in zip(message.tokens, errors, strict=True)
        ]
        return Reply(s.AlterTokensResponse(results))

    def describe_acls(self, request: Request) -> Reply:
        """Raises nothing."""
        view = self._controller.view
        after = cast(s.DescribeAclsRequest, request.message).after
        start = 0 if after is None else bisect_right(view.acls, _acl(after))
        page = view.acls[start : start + PAGE]
        return Reply(s.DescribeAclsResponse(view.enabled, [_info(acl) for acl in page], start + PAGE < len(view.acls)))

    async def alter_acls(self, request: Request) -> Reply:
        """Raises as `SecurityController.change_acls`."""
        message = cast(s.AlterAclsRequest, request.message)
        deadline = _deadline(message.timeout_ms)
        return Reply(await self._controller.change_acls(message, request.peer.principal, deadline))

    def check_access(self, request: Request) -> Reply:
        """By the rules as they are, also for a user who is not there yet. Raises `InvalidName`."""
        asked = cast(s.CheckAccessRequest, request.message)
        principal = check_principal(asked.principal, every=True)
        view = self._controller.view
        found = decide(view, principal, asked.operation, asked.resource_kind, asked.name)
        rule = None if found.rule is None else _info(found.rule)
        name = principal.removeprefix(USER_PREFIX)
        missing = view.enabled and principal not in (ANONYMOUS, EVERY_USER) and view.user(name) is None
        reason = f"{found.reason}; but there is no user {name}" if missing else found.reason
        return Reply(s.CheckAccessResponse(found.allowed, reason, rule))

    def describe_quotas(self, request: Request) -> Reply:
        """Raises nothing."""
        after = cast(s.DescribeQuotasRequest, request.message).after
        page, following = _page(self._controller.view.quotas, after, lambda _: True)
        return Reply(s.DescribeQuotasResponse([s.QuotaInfo(q.subject, dict(q.limits)) for q in page], following))

    async def alter_quota(self, request: Request) -> Reply:
        """Raises as `SecurityController.change_quota`."""
        message = cast(s.AlterQuotaRequest, request.message)
        return Reply(s.AlterQuotaResponse(await self._controller.change_quota(message, _deadline(message.timeout_ms))))

    async def _each(
        self, api: str, changes: Iterable[T], change: Callable[[T, float], Awaitable[None]], timeout_ms: int
    ) -> list[FlyqError | None]:
        """One after the other: a later one may build on an earlier."""
        deadline = _deadline(timeout_ms)
        errors: list[FlyqError | None] = []
        for item in changes:
            try:
                await change(item, deadline)
            except FlyqError as error:
                self._metrics.item_error(api, error.code)
                errors.append(error)
            else:
                errors.append(None)
        return errors


def _page(items: Mapping[str, T], after: str, sees: Callable[[T], bool]) -> tuple[list[T], str]:
    """By name, behind `after`; and the name to go on behind, empty at the end."""
    names = sorted(name for name in items if name > after)
    seen = list(islice((name for name in names if sees(items[name])), PAGE + 1))
    return [items[name] for name in seen[:PAGE]], seen[PAGE - 1] if len(seen) > PAGE else ""


def _fields(error: FlyqError | None) -> dict[str, Any]:
    return {} if error is None else error_fields(error)


def _info(acl: Acl) -> s.AclInfo:
    return s.AclInfo(acl.principal, acl.operation, acl.resource_kind, acl.pattern, acl.prefix, acl.allow)


def _acl(info: s.AclInfo) -> Acl:
    return Acl(info.principal, info.operation, info.resource_kind, info.pattern, info.prefix, info.allow)


def _deadline(timeout_ms: int) -> float:
    return asyncio.get_running_loop().time() + timeout_ms / 1000
