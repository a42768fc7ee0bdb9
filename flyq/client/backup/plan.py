"""Decides what a restore adds to a cluster. It never replaces anything that the cluster has. No I/O."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import astuple, replace

from flyq.client.backup.manifest import Manifest, PartitionBackup
from flyq.model.errors import GroupHasMembers, TopicExists
from flyq.model.messages.backup import ClusterMetadata, ExportedGroup, ExportedTopic
from flyq.model.messages.core import NewTopic
from flyq.model.messages.security import AclInfo
from flyq.model.names import group_text
from flyq.model.security import EVERY_USER, Acl, Operation, ResourceKind
from flyq.model.topic_config import FOREVER, broker_defaults, describe_config, parse_topic_config

_DEFAULT_REPLICATION_FACTOR = 3


class RestoreOptions(NamedTuple):
    """Options of a restore.

    `topics` is None to restore all topics. `configs` holds topic configuration overrides, already normalized. If
    `access` is true, users, tokens, ACLs and quotas are restored too.
    """

    topics: Sequence[str] | None = None
    replication_factor: int | None = None
    configs: Mapping[str, str] = {}
    access: bool = True


class TopicPlan(NamedTuple):
    """The plan for one topic.

    `source_id` is the topic's ID in the backup, and `new` is the topic to create. `complete` means that an earlier run
    of this restore has already restored the whole topic.
    """

    source_id: int
    new: NewTopic
    min_insync_replicas: int
    partitions: list[PartitionBackup]
    complete: bool


class RestorePlan:
    """The changes that a restore by the user `principal` will make. Raises `TopicExists` or `GroupHasMembers`."""

    def __init__(
        self, manifest: Manifest, target: ClusterMetadata, options: RestoreOptions, principal: str, now_ms: int
    ) -> None:
        self._manifest, self._source, self._target = manifest, manifest.metadata, target
        self._options, self._now_ms = options, now_ms
        self._existing = {topic.name: topic for topic in target.topics}
        self.backup_id, self.cut = manifest.backup_id, manifest.cut
        self.warnings: list[str] = []
        self.additions = ClusterMetadata(target.cluster_id, configs=self._cluster_configs())
        """Everything to add besides topics. Offsets still have the topic ids of the backup."""
        selected = set(manifest.partitions if options.topics is None else options.topics)
        self.topics = [self._topic(topic) for topic in self._source.topics if topic.name in selected]
        self.pending = [topic for topic in self.topics if not topic.complete]
        self.additions.groups = self._groups()
        if options.access:
            self._add_access(principal)
        if self._source.acls_enforced and not target.acls_enforced:
            self.warnings.append(
                "the original cluster enforced ACLs, but this one does not: anyone can access the restored topics"
            )

    def _cluster_configs(self) -> dict[str, str]:
        if self._options.topics is not None:
            return {}
        missing = {key: value for key, value in self._source.configs.items() if key not in self._target.configs}
        # Add no defaults to a cluster that has topics: a new default such as retention.ms could delete their records.
        if self._target.topics:
            missing = {}
        for key, value in self._source.configs.items():
            if (self._target.configs | missing).get(key) != value:
                self.warnings.append(
                    f"the original cluster's default {key}={value} applies only to the restored topics"
                )
        return missing

    def _topic(self, topic: ExportedTopic) -> TopicPlan:
        source, target, existing = self._source, self._target, self._existing.get(topic.name)
        if existing is not None and existing.restored_from != self.backup_id:
            state = "is partly restored from another backup" if existing.incomplete else "already exists"
            raise TopicExists(
                f"topic {topic.name!r} {state}, and a restore never overwrites data; "
                "select other topics, or delete the existing topic if its records are no longer needed"
            )
        # `broker_configs` are the topic defaults in a broker's config file. Older brokers also report
        # min.insync.replicas, which has no effect in that file, so `broker_defaults` removes the setting.
        defaults = broker_defaults(target.broker_configs) | target.configs | self.additions.configs
        inherited = describe_config(all=defaults)
        original = describe_config(all=broker_defaults(source.broker_configs) | source.configs)
        # Where the two clusters' defaults differ, set the original cluster's value on the topic itself.
        configs = {key: value for key, (value, _) in original.items() if value != inherited[key][0]}
        configs |= {**topic.configs, **self._options.configs}
        factor = topic.replication_factor
        # If the topic had a replica on every broker, the size of the original cluster may have limited its replication
        # factor. In that case, raise the factor to at least the default.
        if factor >= source.brokers:
            factor = max(factor, _DEFAULT_REPLICATION_FACTOR)
        factor = self._options.replication_factor or min(factor, target.brokers)
        if existing is not None:
            if (existing.configs, existing.replication_factor) != (configs, factor):
                self.warnings.append(f"topic {topic.name} was created by an earlier run and keeps its settings")
            configs, factor = existing.configs, existing.replication_factor
        config, partitions = parse_topic_config(defaults | configs), self._manifest.partitions[topic.name]
        min_insync = min(config.min_insync_replicas, factor)
        if factor != topic.replication_factor:
            self.warnings.append(
                f"topic {topic.name}: the replication factor changes from {topic.replication_factor} to {factor}, "
                f"with an effective min.insync.replicas of {min_insync}"
            )
        expires = config.deletes and config.retention_ms != FOREVER and config.retention_strategy != "none"
        if expires and any(p.files[0].timestamp < self._now_ms - config.retention_ms for p in partitions if p.files):
            self.warnings.append(
                f"topic {topic.name} has records older than retention.ms, which can be deleted right after the "
                "restore; to keep them, restore with -c retention.ms=-1"
            )
        new = NewTopic(topic.name, topic.partitions, factor, configs)
        return TopicPlan(topic.topic_id, new, min_insync, partitions, existing is not None and not existing.incomplete)

    def _groups(self) -> list[ExportedGroup]:
        ends = {(t.source_id, number): p.end_offset for t in self.pending for number, p in enumerate(t.partitions)}
        existing = {group.group: group for group in self._target.groups}
        groups = []
        for group in self._source.groups:
            offsets = [
                replace(entry, offset=min(entry.offset, end))
                for entry in group.offsets
                if (end := ends.get((entry.topic_id, entry.partition))) is not None
            ]
            present = existing.get(group.group) or ExportedGroup(group.group, 0, {}, [])
            if offsets and present.members:
                raise GroupHasMembers(f"group {group_text(group.group)} has members; stop them to restore its offsets")
            configs = {key: value for key, value in group.configs.items() if key not in present.configs}
            if offsets or (configs and not group.offsets and self._options.topics is None):
                groups.append(ExportedGroup(group.group, 0, configs, offsets))
        return groups

    def _add_access(self, principal: str) -> None:
        source, target, additions = self._source, self._target, self.additions
        users = {user.name: user for user in target.users}
        for user in source.users:
            if user.name not in users:
                additions.users.append(user)
            elif user != users[user.name]:
                self.warnings.append(f"user {user.name} already exists and keeps its current password")
        tokens, subjects = {token.token_id for token in target.tokens}, {quota.subject for quota in target.quotas}
        additions.tokens = [token for token in source.tokens if token.token_id not in tokens]
        additions.quotas = [quota for quota in source.quotas if quota.subject not in subjects]
        present = set(map(astuple, target.acls))
        # Add the deny ACLs first, so that an interrupted restore never grants more than a complete one.
        for acl in sorted(source.acls, key=lambda acl: acl.allow):
            if target.acls_enforced and _locks_out(acl, principal):
                self.warnings.append(f"the ACL `{Acl(*astuple(acl))}` is skipped because it would lock you out")
            elif astuple(acl) not in present:
                additions.acls.append(acl)


def _locks_out(acl: AclInfo, principal: str) -> bool:
    return (
        not acl.allow
        and acl.principal in (principal, EVERY_USER)
        and acl.resource_kind in (ResourceKind.ALL, ResourceKind.CLUSTER)
        and acl.operation in (Operation.ALL, Operation.ALTER)
    )
