"""One run of an import. It can be interrupted at any point, and the next run continues."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field, replace

from flyq.client.bulk.concurrency import for_each
from flyq.client.bulk.disk_space import space_warnings
from flyq.host.clock import Clock
from flyq.kafka.codec import NO_UUID
from flyq.kafka_import.broker_settings import read_broker_settings
from flyq.kafka_import.copier import Copier
from flyq.kafka_import.destination import Destination
from flyq.kafka_import.inventory import list_omissions
from flyq.kafka_import.offsets import IMPORT_LATER, GroupPlan, compare_offsets, outdated_offsets, plan_group
from flyq.kafka_import.partitioners import PartitionerMatcher
from flyq.kafka_import.plan import Action, PartitionCopy, TopicCopy, import_marker, plan_topic
from flyq.kafka_import.report import Omission, Report
from flyq.kafka_import.schemas import OVERRIDE_ADVICE, SchemaIds, read_kafka_registry
from flyq.kafka_import.seen import Observation
from flyq.kafka_import.settings import ALWAYS_COPIED, effective
from flyq.kafka_import.sizes import estimate_additions
from flyq.kafka_import.source.cluster import Source
from flyq.kafka_import.source.configs import TOPIC, read_settings
from flyq.kafka_import.source.groups import SourceGroup, read_groups
from flyq.kafka_import.state import SeenCluster, StateFile, TopicState
from flyq.kafka_import.steps import for_topics, write_offsets
from flyq.model.errors import FlyqError, InvalidConfig, MetadataConflict, NotAuthorized, OffsetConflict, UnknownTopic
from flyq.model.messages.backup import ClusterMetadata
from flyq.model.messages.core import NewTopic
from flyq.model.names import SCHEMAS_TOPIC, is_internal
from flyq.model.settings.tiered_config import check_overrides
from flyq.model.settings.topic_config import is_import_marker

_HIDDEN_GROUPS = "Kafka may hide groups, because its user lacks Describe on the cluster"
_MIXED_REPLICAS = "Kafka's leader changed during the first copy of compacted records"
_COMPACTED_SINCE = "Kafka has compacted new records before they were copied"
_RESUMED_IN_GAPS = (
    "its first copy was interrupted among compacted records; if Kafka's delete.retention.ms was lowered for a while "
    "since then, deleted keys can come back, so delete the topic in FlyQ and import it again"
)
_RUN_AGAIN = "during this run; run the import again"
_TIERED_STORAGE_TOPIC = "__remote_log_metadata"
"""Kafka's own topic, which it does not flag as internal."""


@dataclass
class Options:
    """`select_topics` and `select_groups` choose from Kafka's names. `configs` are canonical.

    `named_topics` were given by their exact names. `named_groups` says whether the user chose the groups.
    `from_start` and `allow_unknown_groups` apply only if Kafka is lost.
    """

    select_topics: Callable[[list[str]], list[str]] = list
    select_groups: Callable[[list[str]], list[str]] = list
    replication_factor: int = 0
    configs: dict[str, str] = field(default_factory=dict)
    named_topics: tuple[str, ...] = ()
    named_groups: bool = False
    finish: bool = False
    allow_unfinished_jobs: bool = False
    allow_other_schemas: bool = False
    check_records: bool = False
    from_start: tuple[str, ...] = ()
    allow_unknown_groups: bool = False


class ImportRun:
    """Call `plan`, and then `preview` or `execute`.

    The problems of single topics and groups go to `report`. Methods raise `FlyqError` if the run cannot continue.
    """

    def __init__(self, source: Source, flyq: Destination, state: StateFile, options: Options, clock: Clock) -> None:
        self._source, self._flyq, self._state, self._options, self._clock = source, flyq, state, options, clock
        self.report = Report()
        self.topics: list[TopicCopy] = []
        self.groups: list[SourceGroup] = []
        self.lacking_offsets: list[TopicCopy] = []
        """The open topics in which this run sets the offsets of groups that were left out."""
        self.has_closed_copies = False
        """Whether an earlier run has left topics closed. `plan` sets it even if Kafka is unavailable."""
        self._copier = Copier(source, flyq, state, self.report, clock, check_records=options.check_records)
        self._states: dict[str, TopicState] = {}
        self._sources: dict[str, SeenCluster] = {}
        self._observation = Observation("", 0, [])
        self._names: list[str] = []
        self._offset_retention_ms: int | None = None

    async def plan(self) -> None:
        """Compare both sides, without changing either."""
        cluster = await self._flyq.metadata()
        check_overrides(self._options.configs, has_store=self._flyq.has_remote_store)
        self.has_closed_copies = any(t.incomplete and is_import_marker(t.restored_from) for t in cluster.topics)
        await self._source.connect()
        self._states, self._names = self._state.topics(cluster.cluster_id), self._select_topics()
        if not self._names:
            raise UnknownTopic("there is no topic to import; Kafka lists only those that its user may describe")
        await self._plan_topics(cluster)
        await self._compare_schemas(cluster)
        self._sources, now_ms = self._state.sources(cluster.cluster_id), self._clock.wall_ms()
        listed = await read_groups(self._source, self._options.select_groups)
        self._observation = Observation(self._source.cluster_id, now_ms, listed)
        self.groups = self._groups_of(self.topics, listed)
        await for_topics(self.topics, self._flyq.validate, self.report)
        kept = [(t, t.existing.partitions) for t in self.topics if t.existing and t.action is not Action.RECOPY]
        await for_each((copy for topic, count in kept for copy in topic.partitions[:count]), self._flyq.read_bounds)
        await self._copier.describe([copy for topic in self.topics for copy in topic.partitions])
        await list_omissions(self._source, [group.name for group in self.groups], self.report)
        self._offset_retention_ms = await read_broker_settings(self._source, self.report)
        self._add_warnings(cluster)
        if additions := await estimate_additions(self._source, self._closed_partitions(), cluster.brokers):
            self.report.warnings += space_warnings("import", additions, await self._flyq.usable_space())
        finish, chosen = self._options.finish, self._options.named_groups
        self.lacking_offsets = compare_offsets(
            self.groups, cluster.groups, self.topics, self.report, finish=finish, named=chosen
        )
        if self.closed_topics() and not self._source.lists_all_groups:
            if finish and not chosen:
                self.report.fail("groups", NotAuthorized(f"{_HIDDEN_GROUPS}; grant it, or select groups with --group"))
            else:
                self.report.warn(_HIDDEN_GROUPS)

    async def preview(self) -> None:
        """With `finish`, report what prevents it now."""
        if self._options.finish and self.changed_topics():
            self._check_partitions(PartitionCopy.open_transaction)
            plans = await self._plan_groups(await self._read_groups(self.changed_topics()))
            self.report.omissions += [omission for _, plan in plans for omission in plan.omissions]

    async def execute(self, on_progress: Callable[[int, int], None]) -> None:
        """Copy, compare, and with `finish` open the topics. `on_progress` receives the offsets done and their total."""
        if not self.changed_topics():
            return
        self._record_source(copied=False)
        await self._prepare(self.closed_topics())
        as_of_ms = await self._copy(on_progress)
        if compacted := [topic for topic in self.closed_topics() if topic.state.compacted_since]:
            for topic in compacted:
                topic.action = Action.RECOPY
                self.report.warn(f"{topic.name} is copied again, because {_recopy_cause(topic.state)}")
            await self._prepare(compacted)
            as_of_ms = await self._copy(on_progress)
        self._check_tombstones(as_of_ms)
        self._record_source(copied=not self.report.problems)
        await self._state.save()
        await self._compare()
        matcher = PartitionerMatcher(self._flyq, self.report)
        for step in matcher.choose, matcher.apply:
            await for_topics(self.closed_topics(), step, self.report)
            await self._state.save()
        if self._options.finish:
            await self._finish()

    def closed_topics(self) -> list[TopicCopy]:
        """The topics that this run still works on."""
        return [topic for topic in self.topics if not (topic.is_open or topic.failed)]

    def changed_topics(self) -> list[TopicCopy]:
        """The topics into which this run imports records or offsets."""
        return self.closed_topics() + self.lacking_offsets

    def _closed_partitions(self) -> list[PartitionCopy]:
        return [copy for topic in self.closed_topics() for copy in topic.partitions]

    def _kafka_topics(self) -> list[str]:
        names = {name for name, topic in self._source.topics.items() if not (topic.internal or is_internal(name))}
        return sorted(names - {_TIERED_STORAGE_TOPIC}.difference(self._options.named_topics))

    def _select_topics(self) -> list[str]:
        return self._options.select_topics(self._kafka_topics())

    async def _plan_topics(self, cluster: ClusterMetadata) -> None:
        options, kafka_topics = self._options, self._source.topics
        existing = {topic.name: topic for topic in cluster.topics}
        all_settings = await read_settings(self._source, TOPIC, self._names, ALWAYS_COPIED)
        has_store = self._flyq.has_remote_store
        for name in self._names:
            marker = import_marker(self._source.cluster_id, name, kafka_topics[name].topic_id)
            requested = NewTopic(name, len(kafka_topics[name].leaders), options.replication_factor, options.configs)
            try:
                if isinstance(settings := all_settings[name], FlyqError):
                    raise settings
                state, now_ms = self._states.get(marker), self._clock.wall_ms()
                if state and state.final_ends and name not in existing and name not in options.named_topics:
                    raise UnknownTopic(
                        "the topic was imported, and then deleted in FlyQ; pass --exclude-topic, or import it again by "
                        "naming it or using a new --state file"
                    )
                topic = plan_topic(requested, marker, settings, existing.get(name), state, now_ms, has_store=has_store)
                self.topics.append(topic)
                self.report.omissions += topic.omissions
            except FlyqError as error:
                self.report.fail(name, error)

    async def _compare_schemas(self, cluster: ClusterMetadata) -> None:
        """Fail the topics whose ids would change their meaning, if this run does not bring Kafka's registry along."""
        is_left_out = SCHEMAS_TOPIC in self._source.topics and SCHEMAS_TOPIC not in self._names
        if not is_left_out or self._options.allow_other_schemas or not self.closed_topics():
            return
        try:
            registries = await read_kafka_registry(self._source), await self._flyq.registry(cluster)
        except FlyqError as error:
            problem = f"Kafka's schema ids cannot be compared with FlyQ's: {error.message}"
            raise type(error)(f"{problem}; {OVERRIDE_ADVICE}") from None
        self._copier.schema_ids = SchemaIds(*registries)
        for topic in self.closed_topics():
            try:
                self._copier.schema_ids.check_subjects(topic.name)
            except FlyqError as error:
                self._fail(topic, error)

    async def _read_groups(self, topics: list[TopicCopy]) -> list[SourceGroup]:
        return self._groups_of(topics, await read_groups(self._source, self._options.select_groups))

    def _groups_of(self, topics: list[TopicCopy], listed: list[SourceGroup]) -> list[SourceGroup]:
        """Return the selected groups that use `topics`, with only their offsets in those. Report the others."""
        names, found = {topic.name for topic in topics}, []
        closed = {topic.name for topic in topics if not topic.is_open}
        # Without an offset, nothing shows which topics an active group reads.
        include_active = self._options.named_groups or names >= set(self._kafka_topics())
        for group in listed:
            if not group.selected:
                if group.error or any(tp.topic in closed for tp in group.offsets):
                    omission = Omission("group", group.name, f"not selected; for its offsets, {IMPORT_LATER}")
                    if omission not in self.report.omissions:
                        self.report.omissions.append(omission)
                continue
            if group.active and not (group.offsets or include_active):
                self.report.warn(f"group {group.name} has members but no offsets; check which topics it reads")
            offsets = {tp: entry for tp, entry in group.offsets.items() if tp.topic in names}
            if offsets or group.error or (group.active and include_active):
                found.append(replace(group, offsets=offsets))
        return found

    def _record_source(self, *, copied: bool) -> None:
        """Put what Kafka has in the state, in case it is lost before the import finishes."""
        self._observation.record(self.closed_topics(), copied=copied)
        self._sources[self._source.cluster_id] = SeenCluster(
            self._kafka_topics(),
            self._observation.groups_without_offsets(),
            self._source.lists_all_groups,
            self._offset_retention_ms,
        )

    def _add_warnings(self, cluster: ClusterMetadata) -> None:
        warn = self.report.warn
        if any(topic.topic_id == NO_UUID for topic in self._source.topics.values()):
            warn("Kafka reports no topic ids, so a topic that is recreated during the import can go unnoticed")
        for other in cluster.topics:
            if other.incomplete and is_import_marker(other.restored_from) and other.name not in self._names:
                warn(f"{other.name} stays closed: an import created it, but it is not selected or no longer in Kafka")
        for topic in self.topics:
            factor = topic.existing.replication_factor if topic.existing else 0
            if topic.action is Action.RECOPY:
                cause = _recopy_cause(topic.state) or "its copy is older than Kafka's delete.retention.ms"
                warn(f"{topic.name} is copied again, because {cause}")
            elif topic.is_open and topic.state.final_ends is None:
                warn(f"the state file lacks {topic.name}, so records written to Kafka since --finish can go unnoticed")
            elif topic.action is Action.CONTINUE and factor != topic.new.replication_factor:
                warn(f"{topic.name} was created by an earlier run, and keeps its replication factor of {factor}")
        for group in self.groups:
            if group.error and not self._options.finish:
                warn(f"group {group.name} will prevent --finish: {group.error.message}")

    async def _prepare(self, topics: list[TopicCopy]) -> None:
        """Create or update closed topics. A new state is saved after the old copy is gone, before the new one."""
        await self._save_states()
        if outdated := [topic for topic in topics if topic.action is Action.RECOPY]:
            closed = {topic.topic_id for topic in (await self._flyq.metadata()).topics if topic.incomplete}
            for topic in outdated:
                if topic.topic_id not in closed:  # the plan is as old as the prompt
                    self._fail(topic, MetadataConflict(f"the copy was opened or deleted {_RUN_AGAIN}"))
            await for_topics(outdated, self._flyq.delete, self.report)
        for topic in topics:
            if topic.action is not Action.CONTINUE and not topic.failed:
                topic.begin(self._clock.wall_ms())
        await self._save_states()
        await for_topics(topics, self._flyq.prepare, self.report)
        for topic in self.closed_topics():
            topic.state.settings = effective(topic.new.configs)
        await self._save_states()
        await self._flyq.metadata()  # so that the client knows the new partitions

    async def _copy(self, on_progress: Callable[[int, int], None]) -> int:
        """Copy the closed topics up to Kafka's present ends, and return the time of those."""
        as_of_ms = self._clock.wall_ms()
        await self._copier.describe(self._closed_partitions())
        await self._copier.copy_all(self._closed_partitions(), on_progress)
        return as_of_ms

    async def _save_states(self) -> None:
        self._states.update({topic.marker: topic.state for topic in self.closed_topics()})
        await self._state.save()

    def _check_tombstones(self, as_of_ms: int) -> None:
        for topic in self.closed_topics():
            if not topic.caught_up(as_of_ms, self._clock.wall_ms()):
                effect = "so deleted keys could come back; the next run copies the topic again"
                error: FlyqError = OffsetConflict(f"{_recopy_cause(topic.state)}, {effect}")
                if not _recopy_cause(topic.state):
                    cause = f"copying outlasted delete.retention.ms={topic.state.tombstone_ms}"
                    error = InvalidConfig(f"{cause}, {effect}; if this repeats, raise that setting in Kafka")
                if self._options.finish:
                    self._fail(topic, error)
                else:
                    self.report.warn(f"{topic.name}: {error.message}")
            elif topic.state.resumed_in_gaps:
                self.report.warn(f"{topic.name}: {_RESUMED_IN_GAPS}")

    async def _compare(self) -> None:
        """Read the bounds of both sides again."""
        await self._copier.describe(self._closed_partitions())
        await self._copier.follow_starts(self._closed_partitions())
        copied = {copy: copy.end for copy in self._closed_partitions()}
        await for_each(copied, self._flyq.read_bounds)
        for copy, end in copied.items():
            if copy.end != end:
                self._copier.fail(copy, OffsetConflict(f"the copy's end moved from {end} to {copy.end} {_RUN_AGAIN}"))
            elif copy.kafka and copy.kafka.start < copy.start:
                self.report.warn(
                    f"{copy.tp}: Kafka had deleted offsets {copy.kafka.start} to {copy.start - 1} and has them again; "
                    "they are not in the copy"
                )

    async def _finish(self) -> None:
        """Write the offsets, check that nothing has changed on either side, and only then open the topics."""
        self._check_partitions(PartitionCopy.blocker)
        groups = await self._read_groups(self.changed_topics())
        # A group's offset must not refer to records that Kafka received after the topic was opened.
        await self._copier.describe([copy for topic in self.lacking_offsets for copy in topic.partitions])
        plans = await self._plan_groups(groups)
        if self.report.problems:
            return
        self.groups = groups
        self.report.omissions += [omission for _, plan in plans for omission in plan.omissions]
        states = {topic.name: topic.state for topic in self.changed_topics()}
        for group in groups:
            for tp in group.offsets:
                states[tp.topic].groups.add(group.name)
        await self._state.save()
        await write_offsets(self._flyq, plans, self.report)
        before = {(group.name, tp): entry for group in groups for tp, entry in group.offsets.items()}
        opened = {topic.name for topic in self.lacking_offsets}
        for group, plan in await self._plan_groups(await self._read_groups(self.changed_topics())):
            kept = any(tp.topic in opened and e != before.get((group.name, tp)) for tp, e in group.offsets.items())
            if plan.resets or kept:
                advice = ", and reset its offsets in the open topics, where no run overwrites them" if kept else ""
                error = OffsetConflict(f"its offsets changed during this run; stop its consumers{advice}")
                self.report.fail(f"group {group.name}", error)
        await self._compare_topics()
        await self._copier.describe(self._closed_partitions())
        self._check_partitions(PartitionCopy.blocker)
        if self.report.problems:
            return
        for topic in self.closed_topics():
            topic.state.final_ends = [copy.end for copy in topic.partitions]
        await self._state.save()
        await for_topics(self.closed_topics(), self._flyq.open, self.report)

    def _check_partitions(self, check: Callable[[PartitionCopy], FlyqError | None]) -> None:
        for copy in self._closed_partitions():
            if error := check(copy):
                self.report.fail(copy.tp, error)

    async def _plan_groups(self, groups: list[SourceGroup]) -> list[tuple[SourceGroup, GroupPlan]]:
        existing = {group.group: group for group in (await self._flyq.metadata()).groups}
        partitions, plans = {copy.tp: copy for topic in self.changed_topics() for copy in topic.partitions}, []
        allow, retention_ms = self._options.allow_unfinished_jobs, self._offset_retention_ms
        for group in groups:
            try:
                stored = existing.get(group.name.encode())
                plan = plan_group(group, partitions, stored, allow_unfinished_jobs=allow, retention_ms=retention_ms)
                plans.append((group, plan))
            except FlyqError as error:
                self.report.fail(f"group {group.name}", error)
        for name, conflict in outdated_offsets(groups, list(existing.values()), self.closed_topics()):
            self.report.fail(f"group {name}", conflict)
        return plans

    async def _compare_topics(self) -> None:
        """Check that both sides have the planned topics, partition counts and settings."""
        await self._source.retrying(self._source.refresh)
        for name in sorted(set(self._select_topics()) - set(self._names)):
            self.report.fail(name, MetadataConflict(f"the topic was created in Kafka {_RUN_AGAIN}"))
        in_kafka, in_flyq = self._source.topics, {t.topic_id: t for t in (await self._flyq.metadata()).topics}
        names = [topic.name for topic in self.closed_topics() if topic.name in in_kafka]
        settings = await read_settings(self._source, TOPIC, names, ALWAYS_COPIED)
        for topic in self.closed_topics():
            kafka, copy, count = in_kafka.get(topic.name), in_flyq.get(topic.topic_id), len(topic.partitions)
            if not kafka or import_marker(self._source.cluster_id, topic.name, kafka.topic_id) != topic.marker:
                self._fail(topic, MetadataConflict(f"the topic was deleted in Kafka {_RUN_AGAIN}"))
            elif len(kafka.leaders) != count or settings[topic.name] != topic.kafka_settings:
                self._fail(topic, MetadataConflict(f"its partitions or settings changed in Kafka {_RUN_AGAIN}"))
            elif not copy or copy.partitions != count or effective(copy.configs) != effective(topic.new.configs):
                self._fail(topic, MetadataConflict(f"its partitions or settings changed in FlyQ {_RUN_AGAIN}"))

    def _fail(self, topic: TopicCopy, error: FlyqError) -> None:
        topic.failed = True
        self.report.fail(topic.name, error)


def _recopy_cause(state: TopicState) -> str:
    """Return what the log shows about missed tombstones, or an empty string."""
    return _MIXED_REPLICAS if state.mixed_replicas else _COMPACTED_SINCE if state.compacted_since else ""
