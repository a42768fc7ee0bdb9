"""Carries out a restore plan. Steps can be repeated. Clients cannot use the topics until the restore ends (M11)."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Executor, ThreadPoolExecutor
from contextlib import contextmanager, nullcontext, suppress
from typing import TypeVar

from msgspec.structs import replace

from flyq.backup.directory import BackupDirectory
from flyq.backup.restoring.parked_jobs import restore_parked
from flyq.backup.restoring.partition import PartitionRestore
from flyq.backup.restoring.plan import RestorePlan, TopicPlan, topic_in_the_way
from flyq.backup.restoring.schemas import restore_schemas
from flyq.backup.restoring.set_aside import SetAside, kept_name
from flyq.backup.restoring.survey import check_room_to_replace, is_unused
from flyq.backup.restoring.waiting_members import renew_memberships
from flyq.backup.standby import StandbyCopy
from flyq.client.bulk.concurrency import SMALL_BYTES, SMALL_CONCURRENCY, for_each
from flyq.client.bulk.remote import Remote
from flyq.model.errors import (
    CorruptState,
    FlyqError,
    GroupHasMembers,
    MetadataConflict,
    OffsetConflict,
    TopicExists,
    UserExists,
    error_from_code,
)
from flyq.model.ids import START_MEMBER
from flyq.model.limits import MAX_METADATA, MAX_SHARE_STATE_BYTES
from flyq.model.messages import backup as b
from flyq.model.messages import offset as o
from flyq.model.messages import security as s
from flyq.model.messages.cluster import AlterConfigsRequest
from flyq.model.messages.core import NO_EPOCH, PartitionRef, Result
from flyq.protocol import apis

T = TypeVar("T")

_SHARE_STATES_PER_REQUEST = MAX_METADATA // MAX_SHARE_STATE_BYTES - 1
_ITEMS_PER_REQUEST = 50
"""The number of maximum-size offsets or ACLs that fit into one request."""
_CREATE_ATTEMPTS = 5
_SMALL_FILES = 4
"""A partition that lacks no more files than this, and at most `SMALL_BYTES`, counts as small work."""


class RestoreRun:
    """One run of a restore. The caller must verify a backup's files first. All methods raise `FlyqError`."""

    def __init__(self, remote: Remote, directory: BackupDirectory, plan: RestorePlan) -> None:
        self._remote = remote
        self._directory = directory
        self._plan = plan
        self._topic_ids: dict[int, int] = {}
        """Maps each topic ID in the backup to the ID of the restored topic."""
        self._kept: dict[str, str] = {}
        self._partition_warnings: list[str] = []
        self.failures: dict[str, str] = {}
        """The error of each topic that a standby run leaves behind because of a damaged or missing file."""

    @property
    def warnings(self) -> list[str]:
        """Where the records of replaced topics are, and which offsets expired."""
        kept = [f"the records that topic {name} had before are in {new}" for name, new in sorted(self._kept.items())]
        return kept + sorted(self._partition_warnings)

    async def validate(self) -> None:
        """Check that the cluster would accept the topics, without changing it."""
        cluster = await self._remote.metadata() if self._plan.replaced else None

        async def check(topic: TopicPlan) -> None:
            if topic.continues:
                await self._continue_standby(topic, topic.continues, validate_only=True)
                return
            if topic.discards:  # use a name that is free, and do not count its partitions twice
                count = topic.new.partitions if "index.strategy.partitions" in topic.new.configs else 1
                topic = topic._replace(new=replace(topic.new, name=kept_name(topic.discards), partitions=count))
            elif cluster is not None and (existing := _in_the_way(topic, cluster)) is not None:
                await SetAside(self._remote, existing, cluster).validate()
                if any(other.name == kept_name(existing) for other in cluster.topics):
                    return  # an earlier run passed this check
                topic = topic._replace(new=replace(topic.new, name=kept_name(existing)))  # a name that is still free
            await self._restore_topic(topic, validate_only=True)

        await for_each(self._plan.pending, check, small=not self._plan.replaced)
        if cluster is not None and self._plan.replace:
            await check_room_to_replace(self._remote, self._plan, cluster)

    async def run(self, on_progress: Callable[[int], None]) -> None:
        """Restore everything. `on_progress` receives the size of each restored chunk."""
        try:
            await self._run(on_progress)
        except BaseException:
            self._directory.storage.stop_retrying()
            raise

    async def _run(self, on_progress: Callable[[int], None]) -> None:
        remote, additions = self._remote, self._plan.additions
        topics = [topic for topic in self._plan.pending if topic.new.name not in self.failures]
        await restore_schemas(remote, self._plan.schemas)
        if additions.configs:
            # Freeze first, so that the new defaults cannot delete the records that are to be set aside.
            cluster = await remote.metadata()
            await for_each(self._plan.replaced, lambda topic: SetAside(remote, topic, cluster).freeze())
            await remote.call(apis.ALTER_CONFIGS, AlterConfigsRequest(additions.configs))
        await for_each(self._plan.obsolete, self._delete_standby, small=True)
        await for_each(topics, self._create_topic, small=any(t.continues for t in topics) and not self._plan.replaced)
        await remote.metadata()  # so that the client knows the new topics
        await self._restore_records(topics, on_progress)
        if not self._plan.standby:
            await self._finish(topics, additions)
        elif not self.failures:
            record = b.RecordBackupRequest(self._plan.backup_id, created_ms=self._plan.created_ms)
            await remote.call(apis.RECORD_BACKUP, record)

    async def _finish(self, topics: list[TopicPlan], additions: b.ClusterMetadata) -> None:
        if self._plan.awaited:
            await self._renew_memberships(additions.groups)
        await for_each(additions.groups, self._restore_group)
        await self._restore_access(additions)
        await for_each(topics, lambda topic: self._restore_topic(topic, self._topic_ids[topic.source_id]), small=True)
        for quota in additions.quotas:  # restore quotas last, because they may throttle this client
            await self._remote.call(apis.ALTER_QUOTA, s.AlterQuotaRequest(quota.subject, quota.limits))

    async def _renew_memberships(self, groups: list[b.ExportedGroup]) -> None:
        cluster = await self._remote.metadata()  # members may have joined since the plan was made
        active = {group.group for group in cluster.groups if group.members and not group.share}
        failing_over = {topic.topic_id for topic in cluster.topics if topic.failover}
        waiting = (
            group.group
            for group in groups
            if group.group in active and any(self._topic_ids[entry.topic_id] in failing_over for entry in group.offsets)
        )
        await for_each(waiting, lambda group: renew_memberships(self._remote, group), small=True)

    async def _create_topic(self, topic: TopicPlan) -> None:
        """Create the topic, or replace an existing one. A producer may have created it since the plan was made."""
        if topic.continues:
            await self._continue_standby(topic, topic.continues)
            return
        if topic.discards:
            await self._delete_standby(topic.discards)
        with suppress(TopicExists):
            await self._restore_topic(topic)
            return
        for attempts_left in reversed(range(_CREATE_ATTEMPTS)):
            cluster = await self._remote.metadata()
            existing, replaces = _in_the_way(topic, cluster), None
            if existing is not None and not await self._may_replace(existing):
                raise topic_in_the_way(existing, standby=self._plan.standby)
            with suppress(MetadataConflict) if attempts_left else nullcontext():  # a leader changed
                if existing is not None:
                    copy = SetAside(self._remote, existing, cluster)
                    replaces = await copy.run()
                    self._kept |= {existing.name: copy.kept_as} if copy.kept_as else {}
                await self._restore_topic(topic, replaces=replaces)
                return

    async def _may_replace(self, topic: b.ExportedTopic) -> bool:
        return self._plan.may_replace(topic) and (not self._plan.standby or await is_unused(self._remote, topic))

    async def _restore_topic(
        self,
        topic: TopicPlan,
        complete_topic_id: int | None = None,
        *,
        validate_only: bool = False,
        replaces: b.ReplacedTopic | None = None,
    ) -> None:
        """Create the topic. With `complete_topic_id`, instead end that topic's restore and open it to clients."""
        request = b.RestoreTopicRequest(
            topic.new, topic.marker, complete_topic_id, validate_only=validate_only, replaces=replaces
        )
        request.failover = topic.new.name in self._plan.awaited
        if self._plan.standby:
            request.backup_id, request.standby = self._plan.backup_id, topic.marker
        if complete_topic_id is not None:
            request.opening = replace(self._plan.opening, renamed=topic.marker != self._plan.backup_id)
        with _named_errors(topic):
            response, _ = await self._remote.call(apis.RESTORE_TOPIC, request)
        self._topic_ids[topic.source_id] = response.topic_id

    async def _continue_standby(self, topic: TopicPlan, copy: StandbyCopy, *, validate_only: bool = False) -> None:
        """A final restore ends the standby here, because no later backup could fill the holes that it writes."""
        backup_id = None if self._plan.standby else topic.marker
        update = b.StandbyUpdate(copy.marker, topic.new.configs, topic.new.partitions, backup_id)
        request = b.AlterStandbyRequest(copy.topic.topic_id, update, validate_only=validate_only)
        with _named_errors(topic):
            await self._remote.call(apis.ALTER_STANDBY, request)
        self._topic_ids[topic.source_id] = copy.topic.topic_id

    async def _delete_standby(self, topic: b.ExportedTopic) -> None:
        await self._remote.call(apis.ALTER_STANDBY, b.AlterStandbyRequest(topic.topic_id, None))

    async def _restore_records(self, topics: list[TopicPlan], on_progress: Callable[[int], None]) -> None:
        by_size: dict[bool, list[tuple[TopicPlan, int]]] = {True: [], False: []}
        for topic in topics:
            for number in range(len(topic.partitions)):
                files = topic.missing_files(number)
                small = len(files) <= _SMALL_FILES and sum(file.size for file in files) <= SMALL_BYTES
                by_size[small].append((topic, number))
        workers = ThreadPoolExecutor(SMALL_CONCURRENCY)
        try:
            for small, items in by_size.items():
                await for_each(items, lambda item: self._restore_partition(*item, workers, on_progress), small=small)
        finally:
            workers.shutdown(wait=False, cancel_futures=True)

    async def _restore_partition(
        self, topic: TopicPlan, number: int, workers: Executor, on_progress: Callable[[int], None]
    ) -> None:
        job = PartitionRestore(self._remote, self._directory, workers, self._plan, topic, number)
        try:
            await job.run(self._topic_ids[topic.source_id], on_progress)
        except CorruptState as error:
            if not self._plan.standby:
                raise
            self.failures.setdefault(topic.new.name, error.message)
        finally:
            self._partition_warnings += job.warnings

    async def _restore_group(self, group: b.ExportedGroup) -> None:
        call = self._remote.call
        is_large = group.has_cancellations or any(entry.share and entry.share.runs for entry in group.offsets)
        for entries in pages(group.offsets, _SHARE_STATES_PER_REQUEST if is_large else _ITEMS_PER_REQUEST):
            resets, starts = [], []
            for entry in entries:
                key = self._topic_ids[entry.topic_id], entry.partition
                if entry.share and entry.share.pages:
                    await restore_parked(self._remote, group.group, PartitionRef(*key), entry.offset, entry.share)
                    continue
                # An `initial` entry is the group's starting position, not a real commit. A starting position cannot
                # overwrite the offset that a group gets when a topic is recreated, so first reset that offset to None.
                offset = None if entry.initial else entry.offset
                resets.append(o.ResetPartition(*key, offset, NO_EPOCH, entry.metadata, share=entry.share))
                if entry.initial:
                    starts.append(o.OffsetCommitPartition(*key, entry.offset, previous=0))
            if resets:
                await call(apis.RESET_OFFSETS, o.ResetOffsetsRequest(group.group, resets, share=group.share))
            if starts:
                # `START_MEMBER` is the reserved member ID that marks a commit as a starting position.
                request = o.OffsetCommitRequest(group.group, START_MEMBER, 0, 1, starts)
                response, _ = await call(apis.OFFSET_COMMIT, request)
                # A group of Kafka clients rejects starting positions, so ignore `OffsetConflict` and `GroupHasMembers`.
                raise_first_error(response.partitions, OffsetConflict, GroupHasMembers)
        if group.configs:
            await call(apis.ALTER_GROUP, o.AlterGroupRequest(group.group, group.configs))

    async def _restore_access(self, additions: b.ClusterMetadata) -> None:
        call = self._remote.call
        # The revocations precede the users, so that an interrupted restore accepts no revoked certificate.
        for revocations in pages(list(additions.revocations.items())):
            await call(apis.RESTORE_REVOCATIONS, b.RestoreRevocationsRequest(dict(revocations)))
        for users in pages(additions.users):
            created, _ = await call(apis.ALTER_USERS, s.AlterUsersRequest(users))
            raise_first_error(created.users, UserExists)
        if additions.forgotten_ms:  # it applies to every user that is created later, so it follows the users
            await call(apis.RESTORE_REVOCATIONS, b.RestoreRevocationsRequest(forgotten_ms=additions.forgotten_ms))
        for tokens in pages(additions.tokens):
            issued, _ = await call(apis.ALTER_TOKENS, s.AlterTokensRequest(tokens))
            raise_first_error(issued.tokens, MetadataConflict)
        for acls in pages(additions.acls):
            await call(apis.ALTER_ACLS, s.AlterAclsRequest(acls))


@contextmanager
def _named_errors(topic: TopicPlan) -> Iterator[None]:
    try:
        yield
    except FlyqError as error:
        raise type(error)(f"{topic.new.name}: {error.message}", error.details) from None


def _in_the_way(topic: TopicPlan, cluster: b.ClusterMetadata) -> b.ExportedTopic | None:
    return next((t for t in cluster.topics if t.name == topic.new.name and t.restored_from != topic.marker), None)


def pages(items: list[T], size: int = _ITEMS_PER_REQUEST) -> Iterator[list[T]]:
    return (items[start : start + size] for start in range(0, len(items), size))


def raise_first_error(results: Iterable[Result], *ignored: type[FlyqError]) -> None:
    """Raise the first error in `results` that is not of an `ignored` type."""
    for result in results:
        if result.error and not isinstance(error := error_from_code(result.error, result.message), ignored):
            raise error
