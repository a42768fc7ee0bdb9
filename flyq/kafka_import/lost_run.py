"""Finishes an import whose Kafka cluster is lost. It can be interrupted at any point, and the next run continues."""

from __future__ import annotations

from flyq.client.bulk.concurrency import for_each
from flyq.kafka_import.destination import Destination
from flyq.kafka_import.lost_plan import LIMITS, GroupStart, list_missing, plan_starts, plan_writes, seen_groups
from flyq.kafka_import.offsets import GroupPlan
from flyq.kafka_import.partitioners import PartitionerMatcher
from flyq.kafka_import.plan import Action, TopicCopy, import_marker
from flyq.kafka_import.report import Omission, Report
from flyq.kafka_import.run import Options
from flyq.kafka_import.settings import PARTITIONER
from flyq.kafka_import.source.cluster import Source
from flyq.kafka_import.source.groups import SourceGroup, read_coordinators
from flyq.kafka_import.source.logs import describe_logs
from flyq.kafka_import.state import SeenCluster, StateFile, TopicState
from flyq.kafka_import.steps import for_topics, write_offsets
from flyq.model.errors import FlyqError, InvalidRequest, MetadataConflict, OffsetConflict, UnknownTopic, UsageError
from flyq.model.messages.backup import ClusterMetadata, ExportedTopic
from flyq.model.messages.core import NewTopic
from flyq.model.names import group_text
from flyq.model.settings.topic_config import is_import_marker

_SKIPS = "a group without offsets can skip the copied records"
_STATE_OR_NAME = "pass the earlier runs' file with --state, or name the topic"


class LostSourceRun:
    """Call `plan`, which changes nothing, and then `execute` unless `report` has problems.

    Methods raise `FlyqError` if the run cannot continue.
    """

    def __init__(self, source: Source, flyq: Destination, state: StateFile, options: Options) -> None:
        self._source, self._flyq, self._state, self._options = source, flyq, state, options
        self.report = Report()
        self.topics: list[TopicCopy] = []
        self.starts: list[GroupStart] = []
        self._matcher = PartitionerMatcher(flyq, self.report)
        self._states: dict[str, TopicState] = {}
        self._seen: SeenCluster | None = None
        self._selected_groups: set[str] = set()
        self._plans: list[tuple[SourceGroup, GroupPlan]] = []

    async def plan(self) -> None:
        """Find out what is missing, and where each group will start."""
        cluster = await self._flyq.metadata()
        self._states = self._state.topics(cluster.cluster_id)
        self._select_topics(cluster)
        await for_each((copy for topic in self.topics for copy in topic.partitions), self._flyq.read_bounds)
        if not (closed := self.closed_topics()):
            return
        await self._check_kafka()
        for topic in closed:
            if not self._options.configs.items() <= topic.new.configs.items():
                advice = "use `flyq admin configs alter` first"
                self.report.fail(topic.name, UsageError(f"-c cannot change its settings with --source-lost; {advice}"))
        self.report.omissions += [omission for topic in closed for omission in list_missing(topic)]
        self._select_groups()
        self.starts, self._plans = self._plan_groups(cluster)
        self.report.omissions += [omission for _, plan in self._plans for omission in plan.omissions]
        self._check_unknown_groups(cluster)
        # An interrupted first run has not looked at the keys, and releases before 0.7 knew fewer hashes.
        await for_topics((t for t in closed if PARTITIONER not in t.new.configs), self._matcher.choose, self.report)
        self.report.warnings += LIMITS

    async def execute(self) -> None:
        """Write all offsets, check that they are still right, and only then open the topics."""
        closed = self.closed_topics()
        if await self._has_changed(written=False):  # the plan is as old as the prompt
            return
        states = {topic.name: topic.state for topic in closed}
        for group, _ in self._plans:
            for tp in group.offsets:
                states[tp.topic].groups.add(group.name)
        self._states.update({topic.marker: topic.state for topic in closed})
        await self._state.save()
        await for_topics((t for t in closed if PARTITIONER not in t.new.configs), self._matcher.apply, self.report)
        await write_offsets(self._flyq, self._plans, self.report)
        if self.report.problems or await self._has_changed(written=True):
            return
        for topic in closed:
            topic.state.final_ends = [copy.end for copy in topic.partitions]
        await self._state.save()
        await for_topics(closed, self._flyq.open, self.report)

    def closed_topics(self) -> list[TopicCopy]:
        """The selected topics that are not open yet."""
        return [topic for topic in self.topics if not topic.is_open]

    def _select_topics(self, cluster: ClusterMetadata) -> None:
        """A restore's random id can look like an import's marker, so a topic that the state lacks must be named."""
        is_named, sources = bool(self._options.named_topics), self._state.sources(cluster.cluster_id)
        copies = {topic.name: topic for topic in cluster.topics if is_import_marker(topic.restored_from)}
        unrecorded = {name for name, topic in copies.items() if topic.restored_from not in self._states}
        known = {state.name for state in self._states.values()}.union(*(seen.topics for seen in sources.values()))
        names = self._options.select_topics(sorted(known | unrecorded if is_named else known))
        chosen = [copies[name] for name in names if name in copies and (is_named or name not in unrecorded)]
        if not chosen:
            raise UnknownTopic(f"FlyQ has no copy of a selected topic in {self._state.path}; {_STATE_OR_NAME}")
        self.topics = [_topic_copy(topic, self._states.get(topic.restored_from)) for topic in chosen]
        kafka_ids = {topic.state.seen.cluster_id for topic in self.closed_topics() if topic.state.seen}
        if len(kafka_ids) > 1:
            raise UsageError("the topics come from several Kafka clusters; name those of one lost cluster")
        self._seen = sources.get(kafka_ids.pop()) if kafka_ids else None

        deleted = {state.name for state in self._states.values() if state.final_ends}
        for name in sorted(set(names if is_named else known) - copies.keys() - deleted):
            self.report.omissions.append(Omission("topic", name, "FlyQ has no copy; none of it was imported"))
        if self._seen is None and self.closed_topics():
            self.report.omissions.append(Omission("unknown", "topics", "no run recorded which others Kafka had"))
        for name in sorted(copies.keys() - {topic.name for topic in chosen}):
            if copies[name].incomplete:
                reason = f"the state file lacks it; {_STATE_OR_NAME}" if name in unrecorded else "it is not selected"
                self.report.warn(f"{name} stays closed: {reason}")

    async def _check_kafka(self) -> None:
        """Refuse the topics that a run with Kafka could still finish."""
        try:
            await self._source.connect()
            self.report.warn("Kafka still responds; stop the clients that use these topics there")
            await read_coordinators(self._source)
        except FlyqError as error:
            if not error.retriable:  # such as a refused login, which says nothing about the topics
                raise type(error)(f"cannot check that Kafka is lost: {error.message}") from None
            self.report.warn(error.message)
            return
        for topic in self.closed_topics():
            if await self._is_in_kafka(topic):
                advice = "finish it without --source-lost, or pass --exclude-topic"
                self.report.fail(topic.name, InvalidRequest(f"Kafka still has this topic; {advice}"))

    async def _is_in_kafka(self, topic: TopicCopy) -> bool:
        kafka = self._source.topics.get(topic.name)
        if kafka is None or import_marker(self._source.cluster_id, topic.name, kafka.topic_id) != topic.marker:
            return False
        try:
            logs = await describe_logs(self._source, {copy.tp: copy.last_epoch for copy in topic.partitions})
            for copy in topic.partitions:
                log = logs[copy.tp]
                if error := log if isinstance(log, FlyqError) else copy.observe(log):
                    raise error
        except FlyqError as error:
            self.report.warn(f"{topic.name} cannot be read from Kafka: {error.message}")
            return False
        return True

    def _select_groups(self) -> None:
        # Open topics count too, so that the same --group still matches after an interruption.
        known = {name for topic in self.topics for name in seen_groups(topic)}
        known.update(self._seen.groups_without_offsets if self._seen else (), self._options.from_start)
        self._selected_groups = {*self._options.select_groups(sorted(known)), *self._options.from_start}
        readers = {name for topic in self.closed_topics() for name in seen_groups(topic)}
        for name in sorted(readers - self._selected_groups):
            self.report.omissions.append(Omission("group", name, f"not selected; {_SKIPS}"))

    def _plan_groups(self, cluster: ClusterMetadata) -> tuple[list[GroupStart], list[tuple[SourceGroup, GroupPlan]]]:
        closed, retention_ms = self.closed_topics(), self._seen.offset_retention_ms if self._seen else None
        starts = plan_starts(closed, cluster.groups, self._selected_groups, self._options.from_start)
        return starts, plan_writes(starts, closed, cluster.groups, retention_ms, self.report)

    def _check_unknown_groups(self, cluster: ClusterMetadata) -> None:
        """Refuse to leave out a group without consent, because it would start at the end."""
        unknown, placed = {}, {start.group for start in self.starts}
        for topic in () if self._options.from_start else self.closed_topics():
            if topic.state.seen is None:
                unknown[topic.name] = f"{self._state.path} does not record which groups read it"
            elif not (self._seen and self._seen.lists_all_groups):
                unknown[topic.name] = "Kafka may have hidden some of its groups"
        for name in self._seen.groups_without_offsets if self._seen else ():
            if name in self._selected_groups and name not in placed:
                unknown[f"group {name}"] = "Kafka revealed no offsets, so its topics are unknown"
        for name, cause in unknown.items():
            if self._options.allow_unknown_groups:
                self.report.warn(f"{name}: {cause}, and {_SKIPS}")
            else:
                advice = "pass --from-start for each group that reads these topics, or --allow-unknown-groups"
                self.report.fail(name, OffsetConflict(f"{cause}, and {_SKIPS}; {advice}"))
        for group in cluster.groups:
            if group.members and not group.offsets and (name := group_text(group.group)) not in placed:
                self.report.warn(f"group {name} has members in FlyQ but no offsets; check which topics it reads")

    async def _has_changed(self, *, written: bool) -> bool:
        """Report any difference from the plan that the user saw."""
        cluster, closed = await self._flyq.metadata(), self.closed_topics()
        counts = {topic.topic_id: topic.partitions for topic in cluster.topics if topic.incomplete}
        for topic in closed:
            if counts.get(topic.topic_id) != len(topic.partitions):
                self._fail_as_changed(topic.name)
        if self.report.problems:
            return True
        bounds = {copy: (copy.start, copy.end) for topic in closed for copy in topic.partitions}
        await for_each(bounds, self._flyq.read_bounds)
        for copy, before in bounds.items():
            if (copy.start, copy.end) != before:
                self._fail_as_changed(copy.tp)
        expected = {start._replace(is_stored=True) if written else start for start in self.starts}
        for name in sorted({start.group for start in expected ^ set(self._plan_groups(cluster)[0])}):
            self._fail_as_changed(f"group {name}")
        return bool(self.report.problems)

    def _fail_as_changed(self, name: object) -> None:
        self.report.fail(name, MetadataConflict("it changed in FlyQ during this run; run the command again"))


def _topic_copy(topic: ExportedTopic, state: TopicState | None) -> TopicCopy:
    new = NewTopic(topic.name, topic.partitions, topic.replication_factor, dict(topic.configs))
    action = Action.CONTINUE if topic.incomplete else Action.NONE
    return TopicCopy(new, topic.restored_from, action, state or TopicState(topic.name, 0), topic, {})
