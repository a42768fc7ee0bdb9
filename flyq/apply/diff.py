"""Computes the changes that make a cluster match a file. No I/O.

Whatever the file lists is changed to match its entry exactly. The rest is left alone, unless its section is pruned
and `apply` manages it.
"""

from __future__ import annotations

from collections.abc import Collection, Container, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from msgspec.structs import astuple

from flyq.apply.file import DesiredState, Mistakes, TopicEntry, entry_name, managed_configs
from flyq.apply.managed import Entry
from flyq.backup.restoring.set_aside import is_kept_copy
from flyq.model.inputs.typed_names import as_typed
from flyq.model.messages.backup import ClusterMetadata, ExportedTopic
from flyq.model.messages.security import UserChange
from flyq.model.names import CREATED_BY_BROKERS
from flyq.model.quota_subjects import split_subject
from flyq.model.security import (
    CLUSTER,
    EVERY_USER,
    USER_PREFIX,
    Acl,
    Operation,
    ResourceKind,
    ScramHash,
    SecurityView,
    user_principal,
)
from flyq.model.settings.retention_changes import RETENTION_KEYS, Loss, find_losses, protective_settings
from flyq.model.settings.topic_config import broker_defaults, effective_values
from flyq.security.authn.scram import make_credential
from flyq.security.authz.authorizer import decide

CREATE, ALTER, DELETE = "create", "alter", "delete"
_MAX_SHOWN_NAMES = 10


class Change(NamedTuple):
    """One line of the difference. `details` never contain a password."""

    action: str
    kind: str
    name: str
    details: tuple[str, ...] = ()

    @property
    def title(self) -> str:
        """The kind and the name, for people. `name` is the stored form, which scripts read in JSON."""
        return f"{self.kind} {as_typed(self.name)}".rstrip()


class Update(NamedTuple):
    """The keys to set and to remove."""

    set: dict[str, Any]
    remove: list[str]

    def __bool__(self) -> bool:
        return bool(self.set or self.remove)


class TopicUpdate(NamedTuple):
    """The changes to an existing topic. A count of 0 means no change.

    `temporary` holds the new cluster defaults, which are set on the topic itself until the cluster has them. Otherwise
    the topic would briefly mix old and new values, which could delete records that both configurations keep.
    """

    configs: Update
    temporary: dict[str, str]
    partitions: int
    replication_factor: int


@dataclass
class Plan:
    """The difference, as `changes` to show and as the work to do. `unlisted` counts what is left alone, by section."""

    changes: list[Change] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    unlisted: dict[str, int] = field(default_factory=dict)
    defaults: Update = field(default_factory=lambda: Update({}, []))
    new_topics: dict[str, TopicEntry] = field(default_factory=dict)
    altered_topics: dict[str, TopicUpdate] = field(default_factory=dict)
    losses: dict[str, list[Loss]] = field(default_factory=dict)
    """What the new settings can delete, by topic."""
    deleted_topics: list[str] = field(default_factory=list)
    deleted_topic_ids: list[int] = field(default_factory=list)
    """With the ids, comparing two plans detects a topic that was recreated under the same name."""
    new_users: list[str] = field(default_factory=list)
    new_passwords: list[str] = field(default_factory=list)
    deleted_users: list[str] = field(default_factory=list)
    added_acls: list[Acl] = field(default_factory=list)
    removed_acls: list[Acl] = field(default_factory=list)
    quotas: dict[str, Update] = field(default_factory=dict)


def make_plan(
    desired: DesiredState,
    cluster: ClusterMetadata,
    passwords: Mapping[str, str],
    principal: str,
    prune: Collection[str],
    managed: Container[Entry],
    mistakes: Mistakes,
    *,
    prune_unmanaged: bool = False,
) -> Plan:
    """Compare a file with a cluster.

    Args:
        desired: The file.
        cluster: The current state.
        passwords: The password of each user that has a source in the file.
        principal: The principal that will make the changes.
        prune: The sections whose unlisted entries are deleted.
        managed: The entries that earlier runs have applied.
        mistakes: Receives the entries that cannot be applied.
        prune_unmanaged: Also prune entries that are not managed.
    """
    planner = _Planner(desired, cluster, principal, prune, managed, prune_unmanaged, mistakes)
    planner.topics()
    planner.users(passwords)
    planner.acls()
    planner.quotas()
    return planner.plan


class _Planner:
    def __init__(
        self,
        desired: DesiredState,
        cluster: ClusterMetadata,
        principal: str,
        prune: Collection[str],
        managed: Container[Entry],
        prune_unmanaged: bool,
        mistakes: Mistakes,
    ) -> None:
        self._desired, self._cluster, self._principal = desired, cluster, principal
        self._prune, self._managed, self._mistakes = prune, managed, mistakes
        self._prune_unmanaged = prune_unmanaged
        self._user_names = {user.name for user in cluster.users} | desired.users.keys()
        self._deleted_principals: set[str] = set()
        self.plan = Plan(warnings=list(desired.warnings))

    def _may_prune(self, section: str, name: object) -> bool:
        return self._prune_unmanaged or (section, name) in self._managed

    def _pruned(self, section: str, unlisted: Collection[Any]) -> list[Any]:
        if section in self._prune:
            if kept := sorted(as_typed(str(name)) for name in unlisted if not self._may_prune(section, name)):
                names = ", ".join(kept[:_MAX_SHOWN_NAMES]) + (", ..." if len(kept) > _MAX_SHOWN_NAMES else "")
                self.plan.warnings.append(
                    f"{section}: {len(kept)} unmanaged or of another owner, so not pruned: {names}"
                )
            return sorted(name for name in unlisted if self._may_prune(section, name))
        if unlisted and section in self._desired.sections:
            self.plan.unlisted[section] = len(unlisted)
        return []

    def topics(self) -> None:
        plan, desired, current = self.plan, self._desired, managed_configs(self._cluster.configs)
        reset = self._pruned("defaults", current.keys() - desired.defaults.keys())
        defaults = {key: value for key, value in current.items() if key not in reset} | desired.defaults
        plan.defaults = _update(current, defaults)
        if plan.defaults:
            plan.changes.append(Change(ALTER, "defaults", "", _details(current, defaults, "default")))
        inherited = broker_defaults(self._cluster.broker_configs)
        before, after = inherited | current, inherited | defaults
        existing = {topic.name: topic for topic in self._cluster.topics}
        unlisted = [name for name, topic in existing.items() if name not in desired.topics and not topic.incomplete]
        unlisted = [name for name in unlisted if name not in CREATED_BY_BROKERS]
        kept = [name for name in unlisted if is_kept_copy(existing[name])]
        plan.deleted_topics = self._pruned("topics", [name for name in unlisted if name not in kept])
        plan.deleted_topic_ids = [existing[name].topic_id for name in plan.deleted_topics]
        for name in kept if "topics" in self._prune else ():
            plan.warnings.append(f"topic {name} is not pruned: it holds the records of a topic that a restore replaced")
        configs = {}
        for name, entry in desired.topics.items():
            if name in existing:
                configs[name] = {**entry.configs, **self._kept_settings(existing[name], entry, after)}
                self._alter_topic(existing[name], entry._replace(configs=configs[name]), after)
            else:
                plan.new_topics[name] = entry
                counts = {"partitions": entry.partitions or 1, "replication_factor": entry.replication_factor}
                given = {key: count for key, count in counts.items() if count} | dict(entry.configs)
                plan.changes.append(Change(CREATE, "topic", name, tuple(f"{k}: {v}" for k, v in given.items())))
        for name in sorted(existing.keys() - set(plan.deleted_topics)):
            old = existing[name].configs
            if losses := list(find_losses(before | old, after | configs.get(name, old))):
                plan.losses[name] = losses
                plan.warnings += [f"topic {name}: {loss.text}" for loss in losses]
        plan.changes += [Change(DELETE, "topic", name, ("with all its records",)) for name in plan.deleted_topics]

    def _kept_settings(self, topic: ExportedTopic, entry: TopicEntry, defaults: Mapping[str, str]) -> dict[str, str]:
        """Return the omitted settings that keep records. Resetting one counts as pruning, and it must be managed."""
        prunable = self._managed if "topics" in self._prune else ()
        omitted = {
            key: topic.configs[key]
            for key in RETENTION_KEYS
            if key in topic.configs and key not in entry.configs and ("configs", (topic.name, key)) not in prunable
        }
        kept = protective_settings(omitted, {**defaults, **entry.configs})
        self.plan.warnings += [
            f"topic {topic.name} keeps {key}={value}, because resetting it can delete records; set it in the file"
            for key, value in kept.items()
        ]
        return kept

    def _alter_topic(self, topic: ExportedTopic, entry: TopicEntry, defaults: Mapping[str, str]) -> None:
        plan, name, current = self.plan, topic.name, managed_configs(topic.configs)
        partitions = 0 if entry.partitions == topic.partitions else entry.partitions
        factor = 0 if entry.replication_factor == topic.replication_factor else entry.replication_factor
        configs = _update(current, entry.configs)
        if not (partitions or factor or configs):
            return
        if topic.incomplete:
            self._mistakes.add(entry_name("topics", name), "the topic is being restored or imported; finish that first")
            return
        if 0 < partitions < topic.partitions:
            problem = f"the topic has {topic.partitions} partitions, which cannot be reduced to {partitions}"
            self._mistakes.add(entry_name("topics", name), problem)
            return
        details = []
        if partitions:
            details.append(f"partitions: {topic.partitions} -> {partitions}")
            plan.warnings.append(f"topic {name}: adding partitions changes key routing, and cannot be undone")
        if factor:
            details.append(f"replication_factor: {topic.replication_factor} -> {factor}")
        if 0 < factor < topic.replication_factor:
            plan.warnings.append(f"topic {name} will have fewer replicas and tolerate fewer failures")
        keys = [key for key in (*plan.defaults.set, *plan.defaults.remove) if configs and key not in entry.configs]
        temporary = {key: value for key, value in effective_values(defaults).items() if key in keys}
        plan.altered_topics[name] = TopicUpdate(configs, temporary, partitions, factor)
        plan.changes.append(Change(ALTER, "topic", name, (*details, *_details(current, entry.configs, "default"))))

    def users(self, passwords: Mapping[str, str]) -> None:
        plan, existing = self.plan, {user.name: user for user in self._cluster.users}
        for name in self._desired.users:
            if name not in existing:
                plan.new_users.append(name)
                plan.changes.append(Change(CREATE, "user", name))
                if name not in passwords:
                    plan.warnings.append(f"user {name} gets no password, and needs a certificate or token to log in")
            elif name in passwords and not _has_password(existing[name], passwords[name]):
                plan.new_passwords.append(name)
                detail = "rotated password" if self._desired.users[name].overlap_ms else "new password"
                plan.changes.append(Change(ALTER, "user", name, (detail,)))
                if user_principal(name) == self._principal:
                    plan.warnings.append(f"this changes your own password; log in as {name} with the new one from now")
        unlisted = [n for n in existing if n not in self._desired.users and user_principal(n) != self._principal]
        plan.deleted_users = self._pruned("users", unlisted)
        self._deleted_principals = set(map(user_principal, plan.deleted_users))
        plan.changes += [Change(DELETE, "user", n, ("with its tokens, ACLs and quotas",)) for n in plan.deleted_users]

    def _check_user(self, principal: str | None, entry: str) -> None:
        if principal is None or principal == EVERY_USER or not principal.startswith(USER_PREFIX):
            return
        name = principal.removeprefix(USER_PREFIX)
        if principal in self._deleted_principals:
            self._mistakes.add(entry, f"--prune would delete user {name}; list the user too, or remove this entry")
        elif name not in self._user_names:
            self.plan.warnings.append(f"{entry}: there is no user {name}")

    def acls(self) -> None:
        plan, desired = self.plan, self._desired
        if "acls" not in desired.sections:
            return
        current = {Acl(*astuple(acl)) for acl in self._cluster.acls}
        # The caller's ACLs change only if `acls` names the caller.
        named = {acl.principal for acl in desired.acls} | (set(map(user_principal, desired.users)) - {self._principal})
        surplus = [acl for acl in current - desired.acls.keys() if acl.principal not in self._deleted_principals]
        unlisted = [acl for acl in surplus if acl.principal not in named and acl.principal != self._principal]
        plan.removed_acls = sorted([*(a for a in surplus if a.principal in named), *self._pruned("acls", unlisted)])
        plan.added_acls = sorted(desired.acls.keys() - current)
        plan.changes += [Change(CREATE, "acl", str(acl)) for acl in plan.added_acls]
        plan.changes += [Change(DELETE, "acl", str(acl)) for acl in plan.removed_acls]
        for entry, principal in {entry: acl.principal for acl, entry in desired.acls.items()}.items():
            self._check_user(principal, entry)
        if self._cluster.acls_enforced:
            self._check_lockout((current - set(plan.removed_acls)) | desired.acls.keys())
            denials = (acl for acl in plan.added_acls if not acl.allow and acl.principal == EVERY_USER)
            plan.warnings += [f"`{as_typed(str(acl))}` also applies to you and all other superusers" for acl in denials]
        elif plan.added_acls:
            plan.warnings.append("this cluster does not enforce ACLs; see `flyq admin acls enforce`")

    def _check_lockout(self, acls: Collection[Acl]) -> None:
        view = SecurityView(enabled=True, acls=tuple(sorted(acls)))
        for need in (Operation.ALTER, ResourceKind.CLUSTER, CLUSTER), (Operation.ALL, ResourceKind.ALL, "*"):
            decision = decide(view, self._principal, *need)
            if not decision.allowed:
                entry = self._desired.acls.get(decision.rule, "acls") if decision.rule else "acls"
                fix = (
                    f"remove `{as_typed(str(decision.rule))}`"
                    if decision.rule
                    else "allow it all operations on everything"
                )
                self._mistakes.add(entry, f"this would lock you out: {self._principal} must stay a superuser; {fix}")
                return

    def quotas(self) -> None:
        plan, desired = self.plan, self._desired.quotas
        existing = {quota.subject: quota.limits for quota in self._cluster.quotas}
        unlisted = [s for s in existing if s not in desired and split_subject(s)[0] not in self._deleted_principals]
        for subject in *desired, *self._pruned("quotas", unlisted):
            if subject in desired:
                self._check_user(split_subject(subject)[0], entry_name("quotas", subject))
            current, limits = existing.get(subject, {}), desired.get(subject, {})
            if update := _update(current, limits):
                plan.quotas[subject] = update
                action = ALTER if current and limits else CREATE if limits else DELETE
                plan.changes.append(Change(action, "quota", subject, _details(current, limits, "unlimited")))


def _update(current: Mapping[str, Any], desired: Mapping[str, Any]) -> Update:
    changed = {key: value for key, value in desired.items() if current.get(key) != value}
    return Update(changed, sorted(current.keys() - desired.keys()))


def _details(current: Mapping[str, Any], desired: Mapping[str, Any], absent: str) -> tuple[str, ...]:
    keys = sorted(key for key in {*current, *desired} if current.get(key) != desired.get(key))
    return tuple(f"{key}: {current.get(key, f'({absent})')} -> {desired.get(key, f'({absent})')}" for key in keys)


def _has_password(user: UserChange, password: str) -> bool:
    """Whether the stored verifiers are those of `password`. Setting it again would end the user's sessions."""
    stored = (user.scram, ScramHash.SHA_256), (user.scram_sha512, ScramHash.SHA_512)
    return user.scram is not None and all(
        make_credential(password, scram.salt, scram.iterations, algorithm).stored_key == scram.stored_key
        for scram, algorithm in stored
        if scram is not None
    )
