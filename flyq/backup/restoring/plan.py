"""Decides what a restore adds to a cluster. It discards nothing but standby topics. No I/O."""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from flyq.backup.manifest import DataFile, Manifest, PartitionBackup
from flyq.backup.restoring.access_plan import AccessPlan, has_restored_access
from flyq.backup.restoring.opening import opening_of
from flyq.backup.restoring.set_aside import kept_name
from flyq.backup.standby import LogBounds, StandbyCopy, series_prefix
from flyq.model.errors import GroupHasMembers, TopicExists, UnknownTopic, UsageError, WrongGroupType
from flyq.model.limits import MAX_HOLE_OFFSETS
from flyq.model.messages.backup import ClusterMetadata, ExportedGroup, ExportedOffset, ExportedTopic
from flyq.model.messages.core import NewTopic
from flyq.model.messages.security import AclInfo
from flyq.model.names import RECEIPTS_TOPIC, SCHEMAS_TOPIC, check_changeable, check_topic_name, group_text
from flyq.model.nearest import did_you_mean
from flyq.model.queues.share_state import restored_state
from flyq.model.remote_log import cluster_prefix
from flyq.model.security import ResourceKind
from flyq.model.settings.topic_config import (
    FOREVER,
    FROZEN,
    TopicConfig,
    broker_defaults,
    effective_values,
    parse_topic_config,
)
from flyq.model.standby import standby_marker
from flyq.registry.restoring import RestoredSchema

_DEFAULT_REPLICATION_FACTOR = 3


class RestoreOptions(NamedTuple):
    """Options of a restore.

    `topics` is None to restore all topics. `configs` holds topic configuration overrides, already normalized. If
    `access` is true, users, tokens, ACLs and quotas are restored too. `rename` maps names in the backup to new names.
    With `replace`, an existing topic is replaced, and its records are kept in another topic. `standby` copies only
    records, and leaves the topics closed. `include_revoked` also restores what `AccessPlan` would withhold.
    `offset_gap` offsets stay unused after the records of each partition. `from_store` says that the manifest stands
    for a remote store. `allow_open_access` accepts a cluster that enforces no ACLs, although the original did.
    `keeps_schemas` leaves `_schemas` out of a restore of all topics. `allow_expired` accepts that retention deletes
    restored records.
    """

    topics: Sequence[str] | None = None
    replication_factor: int | None = None
    configs: Mapping[str, str] = {}
    access: bool = True
    rename: Mapping[str, str] = {}
    replace: bool = False
    standby: bool = False
    include_revoked: bool = False
    offset_gap: int = 0
    allow_open_access: bool = False
    from_store: bool = False
    keeps_schemas: bool = False
    allow_expired: bool = False

    def check(self) -> None:
        """Raise `UsageError` if the options contradict each other, or one is out of range."""
        if type(self.offset_gap) is not int or not 0 <= self.offset_gap <= MAX_HOLE_OFFSETS:
            raise UsageError(f"--offset-gap must be an integer from 0 to {MAX_HOLE_OFFSETS}")
        if self.standby and (self.replace or self.rename):
            raise UsageError("--standby cannot be combined with --replace or --rename")
        if self.from_store and (self.standby or self.include_revoked):
            raise UsageError("--standby and --include-revoked need a backup, but this is a remote store")
        if self.include_revoked and not self.access:
            raise UsageError("--include-revoked needs --access")


class TopicPlan(NamedTuple):
    """The plan for one topic.

    `source_id` is the topic's ID in the backup, and `new` is the topic to create. `complete` means that an earlier run
    of this restore has already restored the whole topic. `marker` is stored with the new topic, and identifies its
    source to a later run. The run `continues` a standby topic, or `discards` one that it cannot continue.
    """

    source_id: int
    new: NewTopic
    min_insync_replicas: int
    partitions: list[PartitionBackup]
    complete: bool
    marker: str
    continues: StandbyCopy | None = None
    discards: ExportedTopic | None = None
    logs: Sequence[LogBounds] = ()
    """The partitions of a standby topic or of an interrupted restore, if the run continues them."""

    def missing_files(self, number: int) -> list[DataFile]:
        """Return the files of a partition, except those that the cluster has."""
        return self.partitions[number].files_after(self.logs[number].end if number < len(self.logs) else 0)

    @property
    def all_missing_files(self) -> list[DataFile]:
        return [file for number in range(len(self.partitions)) for file in self.missing_files(number)]


class RestorePlan:
    """The changes that a restore by the user `principal` will make.

    `unused` names the topics of `target` that have never had a record, such as those that `flyq admin apply` has just
    created. They are replaced without `options.replace`. `closed_logs` has the partitions of its closed topics.
    `is_original` says that the backup is from this cluster's own past.

    Raises `TopicExists`, `GroupHasMembers`, `UsageError`, or for a wrong new name `UnknownTopic` or `InvalidName`.
    """

    def __init__(
        self,
        manifest: Manifest,
        target: ClusterMetadata,
        options: RestoreOptions,
        principal: str,
        now_ms: int,
        unused: Collection[str] = (),
        *,
        closed_logs: Mapping[str, Sequence[LogBounds]] | None = None,
        is_original: bool = False,
    ) -> None:
        self._manifest, self._source, self._target = manifest, manifest.metadata, target
        self._options, self.now_ms = options, now_ms
        self.offset_gap = 0 if options.standby else options.offset_gap
        self._existing = {topic.name: topic for topic in target.topics}
        self.backup_id, self.cut = manifest.backup_id, manifest.cut
        self.created_ms, self.age_ms = manifest.created_ms, now_ms - manifest.created_ms
        self.replace, self.standby, self.from_store = options.replace, options.standby, options.from_store
        self.opening = opening_of(manifest)
        self._closed_logs = closed_logs or {}
        self.replaced: list[ExportedTopic] = []
        """The existing topics that will be replaced."""
        self._unused = unused
        self.warnings: list[str] = []
        self.restarts: list[str] = []
        """Which clients to restart. These are not `warnings`, which a restore without problems leaves empty."""
        self._new_names = list(options.rename.items())
        self._kept = self._kept_topics()
        self.additions = ClusterMetadata(target.cluster_id, configs=self._cluster_configs())
        """Everything to add besides topics. Offsets still have the topic ids of the backup."""
        selected = set(manifest.partitions if options.topics is None else options.topics) - self._kept.keys()
        self.warnings += [f"the cluster keeps its {what}; to replace it, name {it}" for it, what in self._kept.items()]
        self.schemas: list[RestoredSchema] = []
        """What the cluster's registry lacks for the restored records."""
        self._check_renames(selected)
        self._expiring: list[str] = []
        self.topics = [self._topic(topic) for topic in self._source.topics if topic.name in selected]
        self.pending = [topic for topic in self.topics if not topic.complete]
        names = {topic.new.name for topic in self.topics}
        self.obsolete = [t for t in target.topics if t.standby and t.name not in names and options.topics is None]
        """The standby topics that the backup lacks."""
        self._check_standby_changes(names)
        affected = [*self.obsolete, *(topic for topic in target.topics if topic.name in names)]
        self.is_failover = not self.standby and any(topic.standby or topic.failover for topic in affected)
        self.awaited = set(filter(self._has_no_readers, names)) if self.is_failover else set()
        """The topics whose consumers wait for their offsets, and so need not stop (M19)."""
        self._warn_of_unused_topics()
        self.additions.groups = self._groups()
        if options.access:
            self._add_access(principal, is_original=is_original)
        self._warn_of_renamed_access()
        self._check_open_access()
        self._check_retention()
        if self.is_failover and (count := sum(topic.standby for topic in affected)):
            self.warnings.append(
                f"this restore ends the standby for {count} topic(s), which cannot follow backups afterwards; to keep "
                "the standby, pass --standby"
            )

    def _kept_topics(self) -> dict[str, str]:
        """Return the cluster's own topics that a restore of all topics leaves out, and what each holds."""
        kept = {SCHEMAS_TOPIC: "schema registry"} if self._options.keeps_schemas else {}
        if self._keeps_receipts():
            kept[RECEIPTS_TOPIC] = "history of dead letters"
        return kept

    def _keeps_receipts(self) -> bool:
        """The cluster's receipts also cover topics that the backup lacks, so only naming their topic replaces them."""
        existing = self._existing.get(RECEIPTS_TOPIC)
        if existing is None or existing.standby or RECEIPTS_TOPIC in self._unused:
            return False
        if self._options.topics is not None or RECEIPTS_TOPIC not in self._manifest.partitions:
            return False
        name, marker = self._name_and_marker(RECEIPTS_TOPIC)
        return name == RECEIPTS_TOPIC and existing.restored_from != marker

    def _warn_of_unused_topics(self) -> None:
        if count := sum(topic.name in self._unused for topic in self.replaced):
            self.warnings.append(f"{count} existing topic(s) have never had a record, and will be replaced")

    def _check_open_access(self) -> None:
        if self._source.acls_enforced and not (self._target.acls_enforced or self._options.allow_open_access):
            raise UsageError(
                "the original cluster enforced ACLs, but this one does not, so anyone could access the restored "
                "topics; nothing was restored; secure this cluster, or pass --allow-open-access"
            )

    def _check_retention(self) -> None:
        if self._expiring and not (self.standby or self._options.allow_expired):
            first, *others = self._expiring
            named = f"{first} (like {len(others)} more)" if others else first
            raise UsageError(
                f"topic {named} has records older than retention.ms, which would be deleted soon after the restore; "
                "nothing was restored; pass -c retention.ms=-1 to keep them, or --allow-expired"
            )

    def _add_access(self, principal: str, *, is_original: bool) -> None:
        had_access = is_original or has_restored_access(self._source, self._target, self.backup_id)
        withhold = had_access and not self._options.include_revoked
        self.warnings += AccessPlan(self._source, self._target, self.additions, principal, withhold=withhold).warnings

    def _has_no_readers(self, name: str) -> bool:
        existing = self._existing.get(name)
        return existing is None or existing.standby or existing.failover or name in self._unused

    def may_replace(self, topic: ExportedTopic) -> bool:
        if self.standby:  # a failover may have given the name to another topic
            return any(topic.topic_id == planned.topic_id for planned in self.replaced)
        return self.replace or topic.name in self._unused

    def _check_standby_changes(self, names: set[str]) -> None:
        """Notice a wrong location or cluster. `names` are the topics to restore."""
        source_id = self._source.cluster_id
        for topic in (*self.obsolete, *(plan.discards for plan in self.topics if plan.discards)):
            if not topic.restored_from.startswith(series_prefix(source_id)):
                raise UsageError(
                    f"standby topic {topic.name!r} follows another cluster than {source_id}, which made this backup; "
                    "check the location, or delete the standby topics if that cluster has replaced the primary"
                )
        self.warnings += [f"standby topic {t.name} is not in the backup, and will be deleted" for t in self.obsolete]
        if self.standby and (own := [t.name for t in self._target.topics if not t.incomplete and t.name not in names]):
            self.warnings.append(f"this cluster has open topics, such as {own[0]}, but a standby cannot be backed up")

    def _cluster_configs(self) -> dict[str, str]:
        if self._options.topics is not None or self.standby:
            return {}
        missing = {key: value for key, value in self._source.configs.items() if key not in self._target.configs}
        # A new default such as retention.ms could delete the records of a topic that stays.
        replacing = self._manifest.partitions if self.replace else ()
        markers = dict(map(self._name_and_marker, replacing))
        staying = (t for t in self._target.topics if t.name not in markers or t.restored_from == markers[t.name])
        staying = (t for t in staying if t.name not in self._kept)
        if any(topic.name not in self._unused and not topic.standby for topic in staying):
            missing = {}
        for key, value in self._source.configs.items():
            if (self._target.configs | missing).get(key) != value:
                self.warnings.append(
                    f"the original cluster's default {key}={value} applies only to the restored topics"
                )
        return missing

    def _check_renames(self, selected: set[str]) -> None:
        rename = self._options.rename
        sources: dict[str, str] = {}
        for old, new in rename.items():
            if old not in selected:
                raise UnknownTopic(f"cannot rename {old!r}, which is not being restored{did_you_mean(old, selected)}")
            check_changeable(check_topic_name(new))
        for old in sorted(selected):
            if (other := sources.setdefault(rename.get(old, old), old)) != old:
                raise UsageError(f"topics {other} and {old} would both be restored as {rename.get(old, old)}")

    def _resumed(self, name: str, marker: str) -> ExportedTopic | None:
        """Return the topic that an earlier run created, if any. Raises `TopicExists` for one that is in the way."""
        existing = self._existing.get(name)
        if existing is not None and existing.standby and self.from_store:
            raise TopicExists(f"topic {name!r} is a standby topic, which a remote store cannot continue; use --rename")
        if existing is None or existing.standby:
            return None
        if existing.restored_from == marker:
            if self.replace and not existing.incomplete:
                self.warnings.append(
                    f"topic {name} was already restored from this backup, and is not replaced; to get the backup's "
                    "records again, use --rename"
                )
            return existing
        if self.from_store and self._owns_objects(existing):
            raise UsageError(
                f"topic {name!r} exists, and replacing it would delete its objects from the remote store; use --rename"
            )
        self.replaced.append(existing)
        if name in self._unused:
            return None
        if not self.replace:
            raise topic_in_the_way(existing, standby=self.standby)
        self._new_names.append((name, kept_name(existing)))
        if name == SCHEMAS_TOPIC:
            self.warnings.append("ids that the backup's registry lacks or uses otherwise will become unknown or wrong")
        self.warnings.append(
            f"topic {name} exists and will be replaced; its records, if any, are kept in {kept_name(existing)}, "
            "without their group offsets"
        )
        return None

    def _owns_objects(self, existing: ExportedTopic) -> bool:
        """Whether objects to restore are this topic's. A rebuilt cluster has the same ids, but other creation times."""
        for topic in self._source.topics:
            for partition in self._manifest.partitions[topic.name]:
                for cluster, topic_id, *_ in (file.name.split("/") for file in partition.files[:1]):
                    is_same = (
                        topic.created_ms == existing.created_ms
                        if topic.created_ms
                        else cluster == cluster_prefix(self._target.cluster_id)
                    )
                    if is_same and int(topic_id) == existing.topic_id:
                        return True
        return False

    def _name_and_marker(self, original: str) -> tuple[str, str]:
        if self.standby:
            return original, self._standby_marker(original)
        name, marker = self._options.rename.get(original, original), self.backup_id
        if name != original:  # so that a later run cannot continue this topic with the records of another
            marker = hashlib.sha256(f"{marker} {original}".encode()).hexdigest()[: len(marker)]
        return name, marker

    def _topic(self, topic: ExportedTopic) -> TopicPlan:
        name, marker = self._name_and_marker(topic.name)
        source, target, existing = self._source, self._target, self._resumed(name, marker)
        # `broker_configs` are the topic defaults in a broker's config file. Older backups also have
        # min.insync.replicas, which has no effect in that file, so `broker_defaults` removes the setting.
        defaults = broker_defaults(target.broker_configs) | target.configs | self.additions.configs
        inherited = effective_values(defaults)
        original = effective_values(broker_defaults(source.broker_configs) | source.configs)
        # Where the two clusters' defaults differ, set the original cluster's value on the topic itself.
        configs = {key: value for key, value in original.items() if value != inherited[key]}
        configs |= {**topic.configs, **self._options.configs}
        factor = topic.replication_factor
        # If the topic had a replica on every broker, the size of the original cluster may have limited its replication
        # factor. In that case, raise the factor to at least the default.
        if factor >= source.brokers or not factor:  # a remote store may lack it
            factor = max(factor, _DEFAULT_REPLICATION_FACTOR)
        factor = self._options.replication_factor or min(factor, target.brokers)
        if existing is not None:
            if (existing.configs, existing.replication_factor) != (configs, factor):
                self.warnings.append(f"topic {name} was created by an earlier run and keeps its settings")
            configs, factor = existing.configs, existing.replication_factor
        config, partitions = parse_topic_config(defaults | configs), self._manifest.partitions[topic.name]
        min_insync = min(config.min_insync_replicas, factor)
        if topic.replication_factor not in (0, factor):
            self.warnings.append(
                f"topic {name}: the replication factor changes from {topic.replication_factor} to {factor}, "
                f"with an effective min.insync.replicas of {min_insync}"
            )
        if existing is None and self._has_expired_records(name, config, partitions):
            self._expiring.append(name)
        new = NewTopic(name, topic.partitions, factor, configs)
        complete = existing is not None and not existing.incomplete
        return self._with_closed_topic(
            TopicPlan(topic.topic_id, new, min_insync, partitions, complete, marker), topic.name
        )

    def _has_expired_records(self, name: str, config: TopicConfig, partitions: list[PartitionBackup]) -> bool:
        times = [partition.files[0].timestamp for partition in partitions if partition.files]
        if not (times and config.deletes and config.retention_ms != FOREVER and config.retention_strategy != "none"):
            return False
        # A failover continues the primary's retention, unless that would leave nothing.
        is_failover = name in self._existing and self._existing[name].standby
        return (self.created_ms if is_failover else min(times)) < config.retention_cutoff(self.now_ms)

    def _standby_marker(self, original: str) -> str:
        return standby_marker(self._manifest.series.get(original, ""), self._manifest.sequence)

    def _with_closed_topic(self, plan: TopicPlan, original: str) -> TopicPlan:
        existing = self._existing.get(plan.new.name)
        if existing is None or not existing.standby:
            is_resumed = existing is not None and existing.restored_from == plan.marker
            return plan._replace(logs=self._closed_logs.get(plan.new.name, ())) if is_resumed else plan
        copy = StandbyCopy(existing, self._closed_logs[existing.name], self._standby_marker(original))
        if conflict := copy.conflict(plan.new, plan.partitions):
            self.warnings.append(f"standby topic {existing.name} will be copied again, because {conflict}")
            return plan._replace(discards=existing)
        return plan._replace(
            continues=copy, logs=copy.logs, complete=self.standby and copy.is_current(plan.new, plan.partitions)
        )

    def _groups(self) -> list[ExportedGroup]:
        ends = {(t.source_id, number): p.end_offset for t in self.pending for number, p in enumerate(t.partitions)}
        existing = {group.group: group for group in self._target.groups}
        renamed = {t.topic_id for t in self._source.topics if self._options.rename.get(t.name, t.name) != t.name}
        awaited = {topic.source_id for topic in self.pending if topic.new.name in self.awaited}
        groups = []
        for group in self._source.groups:
            offsets = [
                _past_gap(_restored_offset(entry, end), end, self.offset_gap)
                for entry in group.offsets
                if (end := ends.get((entry.topic_id, entry.partition))) is not None
            ]
            present = existing.get(group.group) or ExportedGroup(group.group, 0, {}, [])
            if offsets and present.members and all(entry.topic_id in renamed for entry in offsets):
                # A copy beside the live topic must not require stopping that topic's consumers.
                self.warnings.append(f"group {group_text(group.group)} has members, so its offsets are not restored")
                continue
            if present.members and not self.standby and any(entry.topic_id not in awaited for entry in offsets):
                raise GroupHasMembers(f"group {group_text(group.group)} has members; stop them to restore its offsets")
            if offsets and group.share != present.share and (present.share or present.offsets or present.members):
                raise WrongGroupType(
                    f"group {group_text(group.group)} is a {'share' if group.share else 'consumer'} group in the "
                    "backup, but not in the cluster; delete it there to restore its offsets"
                )
            configs = {key: value for key, value in group.configs.items() if key not in present.configs}
            if offsets or (configs and not group.offsets and self._options.topics is None):
                groups.append(ExportedGroup(group.group, 0, configs, offsets, group.share))
        return groups

    def _warn_of_renamed_access(self) -> None:
        """ACLs name topics, and are never rewritten, because that would grant access that no operator asked for."""
        acls = [acl for acl in (*self._target.acls, *self.additions.acls) if acl.resource_kind is ResourceKind.TOPIC]
        for old, new in self._new_names if self._target.acls_enforced else ():
            if any(_applies(acl, old) != _applies(acl, new) for acl in acls):
                self.warnings.append(f"other ACLs apply to {new} than to {old}; check who can access it")


def topic_in_the_way(topic: ExportedTopic, *, standby: bool = False) -> TopicExists:
    """Build the error for an existing topic that has the name of one to restore."""
    if standby:
        return TopicExists(
            f"topic {topic.name!r} is in use or being restored, so --standby cannot change it; after a failover, stop "
            "the schedule of --standby"
        )
    if topic.restored_from == FROZEN:
        return TopicExists(f"topic {topic.name!r} is being replaced; run the restore with --replace to continue")
    state = "is partly restored from another backup or from Kafka" if topic.incomplete else "already exists"
    return TopicExists(
        f"topic {topic.name!r} {state}, and a restore never overwrites data. Name only other topics, use --rename, or "
        "use --replace, which keeps its records and also works while Kafka producers create the topic automatically"
    )


def _applies(acl: AclInfo, topic: str) -> bool:
    return topic.startswith(acl.pattern) if acl.prefix else acl.pattern in ("*", topic)


def _restored_offset(entry: ExportedOffset, log_end: int) -> ExportedOffset:
    if entry.share is None:
        return replace(entry, offset=min(entry.offset, log_end))
    offset, state = restored_state(entry.offset, entry.share, log_end)
    return replace(entry, offset=offset, share=state)


def _past_gap(entry: ExportedOffset, log_end: int, gap: int) -> ExportedOffset:
    """Move a position at `log_end` past the gap, which would otherwise count as lag, or as jobs that were removed."""
    if entry.share is not None and entry.share.next == log_end:
        entry = replace(entry, share=replace(entry.share, next=log_end + gap))
    # Metadata can be relative to the offset, as that of dead letters is.
    return replace(entry, offset=log_end + gap) if entry.offset == log_end and not entry.metadata else entry
