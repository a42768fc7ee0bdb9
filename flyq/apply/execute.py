"""Validates a plan with the cluster, and carries it out."""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, TypeVar, cast

from flyq.apply.cluster_state import record_managed
from flyq.apply.diff import Plan
from flyq.apply.file import DesiredState, Mistakes, entry_name
from flyq.model.errors import FlyqError
from flyq.model.limits import MAX_ACLS_PER_COMMAND
from flyq.model.security import user_principal
from flyq.security.authz.authorizer import check_acl_operation

if TYPE_CHECKING:
    from flyq.client.admin.client import AdminClient
    from flyq.client.admin.reassignments import Reassignment

T = TypeVar("T")

_TOPICS_PER_REQUEST = 50
"""Few enough that a broker creates them within one request's timeout."""


class Execution:
    """One pass over a plan. With `mistakes`, it only validates, and records every refusal there.

    Otherwise it stops at the first error. Users and topics are deleted only after the changes that add something, and
    the caller's own password changes last, because that ends the caller's sessions.
    """

    def __init__(
        self, client: AdminClient, plan: Plan, desired: DesiredState, mistakes: Mistakes | None = None
    ) -> None:
        self._admin, self._plan, self._desired, self._mistakes = client.admin, plan, desired, mistakes
        self._client = client
        self._timeout_ms = client.settings.request_timeout_ms
        self._dry_run = mistakes is not None
        self.moves: list[Reassignment] = []
        """The reassignments that add or remove replicas."""
        self.warnings: list[str] = []
        """The broker's warnings about settings that it accepts."""

    async def run(self, passwords: Mapping[str, str], principal: str, throttle: int | None) -> None:
        """Make the changes, and record the entries as managed. Raises `FlyqError`, whose message names the entry."""
        admin, plan, dry_run = self._admin, self._plan, self._dry_run
        own = [name for name in plan.new_passwords if user_principal(name) == principal]
        await self._topics()
        await self._replication_factors(throttle)
        for name in plan.new_users:
            with self._entry(entry_name("users", name)):
                await admin.create_user(name, passwords.get(name), validate_only=dry_run)
        await self._set_passwords([name for name in plan.new_passwords if name not in own], passwords)
        await self._acls()
        for name in plan.deleted_users:
            with self._entry(entry_name("users", name)):
                await admin.delete_user(name, validate_only=dry_run)
        for names in () if dry_run else _chunks(plan.deleted_topics, _TOPICS_PER_REQUEST):
            self._check(await admin.delete_topics(names, timeout_ms=self._timeout_ms, raise_errors=False))
        for subject, update in plan.quotas.items():  # late, because a quota may throttle this client
            with self._entry(entry_name("quotas", subject)):
                await admin.alter_quota(subject, cast(Any, update.set), update.remove, validate_only=dry_run)
        if not dry_run:
            await record_managed(self._client, self._desired)
        await self._set_passwords(own, passwords)

    @contextlib.contextmanager
    def _entry(self, name: str) -> Iterator[None]:
        try:
            with self._mistakes.within(name) if self._mistakes else contextlib.nullcontext():
                yield
        except FlyqError as error:
            raise type(error)(f"{name}: {error.message}", error.details) from None

    async def _topics(self) -> None:
        admin, plan = self._admin, self._plan
        updates = {
            name: {
                "set": update.configs.set | update.temporary,
                "remove": [key for key in update.configs.remove if key not in update.temporary],
                "num_partitions": update.partitions,
            }
            for name, update in plan.altered_topics.items()
            if update.configs or update.partitions
        }
        await self._change_topics(admin.alter_topics, updates)
        if plan.defaults:
            with self._entry("defaults"):
                values = cast(Any, plan.defaults.set)
                response = await admin._alter_cluster_configs(
                    values, plan.defaults.remove, None, self._timeout_ms, self._dry_run
                )
                self.warnings += [f"defaults: {warning}" for warning in response.warnings]
        temporary = {name: {"remove": list(u.temporary)} for name, u in plan.altered_topics.items() if u.temporary}
        await self._change_topics(admin.alter_topics, temporary)
        new = {
            name: {
                "num_partitions": t.partitions or 1,
                "replication_factor": t.replication_factor,
                "configs": t.configs,
            }
            for name, t in plan.new_topics.items()
        }
        await self._change_topics(admin.create_topics, new)

    async def _change_topics(self, call: Callable[..., Awaitable[Mapping[str, Any]]], specs: Mapping[str, Any]) -> None:
        for chunk in _chunks(list(specs.items()), _TOPICS_PER_REQUEST):
            self._check(
                await call(dict(chunk), timeout_ms=self._timeout_ms, validate_only=self._dry_run, raise_errors=False)
            )

    def _check(self, outcomes: Mapping[str, Any]) -> None:
        for name, outcome in outcomes.items():
            self.warnings += [f"topic {name}: {warning}" for warning in outcome.warnings]
            with self._entry(entry_name("topics", name)):
                if outcome.error is not None:
                    raise outcome.error

    async def _replication_factors(self, throttle: int | None) -> None:
        for name, update in self._plan.altered_topics.items():
            if update.replication_factor:
                with self._entry(entry_name("topics", name)):
                    moves = await self._admin.plan_reassignments([name], replication_factor=update.replication_factor)
                    await self._admin.reassign_partitions(moves, throttle=throttle, validate_only=self._dry_run)
                    self.moves += moves

    async def _set_passwords(self, names: Sequence[str], passwords: Mapping[str, str]) -> None:
        for name in names:
            with self._entry(entry_name("users", name)):
                if overlap_ms := self._desired.users[name].overlap_ms:
                    await self._admin.rotate_password(
                        name, passwords[name], overlap_ms=overlap_ms, validate_only=self._dry_run
                    )
                else:
                    await self._admin.alter_user(name, passwords[name], validate_only=self._dry_run)

    async def _acls(self) -> None:
        plan = self._plan
        valid = []
        for acl in plan.added_acls:
            with self._entry(self._desired.acls[acl]):
                check_acl_operation(acl.operation, acl.resource_kind)
                valid.append(acl)
        # One request is atomic. If several are needed, deny ACLs are added first and removed last, and the caller's
        # new ACLs exist before the old ones are removed.
        steps = [(True, acl) for acl in sorted(valid, key=lambda acl: acl.allow)]
        steps += [(False, acl) for acl in sorted(plan.removed_acls, key=lambda acl: not acl.allow)]
        if self._dry_run and len(steps) > MAX_ACLS_PER_COMMAND:
            del steps[len(valid) :]  # a removal may be valid only after an earlier request's additions
        for chunk in _chunks(steps, MAX_ACLS_PER_COMMAND):
            add, remove = [acl for added, acl in chunk if added], [acl for added, acl in chunk if not added]
            with self._entry("acls"):
                await self._admin.alter_acls(add, remove, validate_only=self._dry_run)


def _chunks(items: list[T], size: int) -> Iterator[list[T]]:
    return (items[start : start + size] for start in range(0, len(items), size))
