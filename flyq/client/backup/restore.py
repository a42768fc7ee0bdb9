"""Carries out a restore plan. Steps can be repeated. Clients cannot use the topics until the restore ends (M11)."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator
from contextlib import nullcontext, suppress
from typing import TypeVar

from msgspec.structs import replace

from flyq.client.backup.cut import PartitionCut
from flyq.client.backup.directory import BackupDirectory, Chunk, leading_batches
from flyq.client.backup.manifest import DataFile, Manifest, PartitionBackup
from flyq.client.backup.parked_jobs import check_parking_support, restore_parked
from flyq.client.backup.plan import RestoreOptions, RestorePlan, TopicPlan, topic_in_the_way
from flyq.client.backup.remote import Remote, for_each
from flyq.client.backup.set_aside import MAX_HOLE_OFFSETS, SetAside, kept_name
from flyq.model.errors import (
    CorruptState,
    FlyqError,
    GroupHasMembers,
    MetadataConflict,
    OffsetConflict,
    TopicExists,
    UnknownGroup,
    UnsupportedVersion,
    UserExists,
    error_from_code,
)
from flyq.model.feature_levels import REVOCATION_LEVEL
from flyq.model.ids import START_MEMBER
from flyq.model.limits import MAX_METADATA, MAX_SHARE_STATE_BYTES
from flyq.model.messages import backup as b
from flyq.model.messages import offset as o
from flyq.model.messages import security as s
from flyq.model.messages.cluster import AlterConfigsRequest
from flyq.model.messages.core import NO_EPOCH, PartitionRef, Result
from flyq.model.topic_config import FROZEN
from flyq.protocol import apis
from flyq.records.builder import hole_batch
from flyq.records.header import parse_header

T = TypeVar("T")

_SHARE_STATES_PER_REQUEST = MAX_METADATA // MAX_SHARE_STATE_BYTES - 1
_ITEMS_PER_REQUEST = 50
"""The number of maximum-size offsets or ACLs that fit into one request."""
_CREATE_ATTEMPTS = 5
_END: tuple[Chunk | None, int] = None, 0


async def plan_restore(remote: Remote, manifest: Manifest, options: RestoreOptions, now_ms: int) -> RestorePlan:
    """Compare a backup with the cluster, without changing it. Raises `FlyqError`."""
    cluster, unused = await remote.metadata(), set()
    names = {options.rename.get(name, name) for name in manifest.partitions}

    async def check(topic: b.ExportedTopic) -> None:
        try:
            if await _is_unused(remote, topic):
                unused.add(topic.name)
        except FlyqError:
            if topic.name in names:  # any other topic counts as used
                raise

    if options.topics is None:
        adds_defaults = manifest.metadata.configs.keys() - cluster.configs.keys()
        candidates = (topic for topic in cluster.topics if topic.restored_from in ("", FROZEN))
        await for_each((topic for topic in candidates if adds_defaults or topic.name in names), check)
    plan = RestorePlan(manifest, cluster, options, remote.principal, now_ms, unused)
    check_parking_support(remote, plan.additions.groups)
    if plan.additions.has_revocations and remote.supported_level < REVOCATION_LEVEL:
        raise UnsupportedVersion(
            "the backup records deleted users, whose certificates stay revoked only with FlyQ 0.7 or later on every "
            "broker; upgrade the cluster, or restore with --no-access"
        )
    return plan


async def _is_unused(remote: Remote, topic: b.ExportedTopic) -> bool:
    """Whether the topic has never had a record. One that arrives later is kept by `SetAside`."""
    for number in range(topic.partitions):
        request = b.ExportRecordsRequest(topic.topic_id, number, max_bytes=1, cut=remote.index, frozen=topic.incomplete)
        log, _ = await remote.call_leader(topic.name, apis.EXPORT_RECORDS, request)
        if log.log_end_offset:
            return False
    return True


class RestoreRun:
    """One run of a restore. The caller must verify the backup's files first. All methods raise `FlyqError`."""

    def __init__(self, remote: Remote, directory: BackupDirectory, plan: RestorePlan) -> None:
        self._remote = remote
        self._directory = directory
        self._plan = plan
        self._topic_ids: dict[int, int] = {}
        """Maps each topic ID in the backup to the ID of the restored topic."""
        self._kept: dict[str, str] = {}

    @property
    def warnings(self) -> list[str]:
        """Messages that say where this run has kept the records of the topics that it replaced."""
        return [f"the records that topic {name} had before are in {kept}" for name, kept in sorted(self._kept.items())]

    async def validate(self) -> None:
        """Check that the cluster would accept the topics, without changing it."""
        cluster = await self._remote.metadata() if self._plan.replaced else None

        async def check(topic: TopicPlan) -> None:
            if cluster is not None and (existing := _in_the_way(topic, cluster)) is not None:
                await SetAside(self._remote, existing, cluster).validate()
                if any(other.name == kept_name(existing) for other in cluster.topics):
                    return  # an earlier run passed this check
                topic = topic._replace(new=replace(topic.new, name=kept_name(existing)))  # a name that is still free
            await self._restore_topic(topic, validate_only=True)

        await for_each(self._plan.pending, check)

    async def run(self, on_progress: Callable[[int], None]) -> None:
        """Restore everything. `on_progress` receives the size of each restored chunk."""
        try:
            await self._run(on_progress)
        except BaseException:
            self._directory.storage.stop_retrying()
            raise

    async def _run(self, on_progress: Callable[[int], None]) -> None:
        remote, topics, additions = self._remote, self._plan.pending, self._plan.additions
        if additions.configs:
            # Freeze first, so that the new defaults cannot delete the records that are to be set aside.
            cluster = await remote.metadata()
            await for_each(self._plan.replaced, lambda topic: SetAside(remote, topic, cluster).freeze())
            await remote.call(apis.ALTER_CONFIGS, AlterConfigsRequest(additions.configs))
        await for_each(topics, self._create_topic)
        await remote.metadata()  # so that the client knows the new topics
        partitions = ((topic, number) for topic in topics for number in range(len(topic.partitions)))
        await for_each(partitions, lambda item: self._restore_partition(*item, on_progress))
        await for_each(additions.groups, self._restore_group)
        await self._restore_access(additions)
        await for_each(topics, lambda topic: self._restore_topic(topic, self._topic_ids[topic.source_id]))
        for quota in additions.quotas:  # restore quotas last, because they may throttle this client
            await remote.call(apis.ALTER_QUOTA, s.AlterQuotaRequest(quota.subject, quota.limits))

    async def _create_topic(self, topic: TopicPlan) -> None:
        """Create the topic, or replace an existing one. A producer may have created it since the plan was made."""
        with suppress(TopicExists):
            await self._restore_topic(topic)
            return
        for attempts_left in reversed(range(_CREATE_ATTEMPTS)):
            cluster = await self._remote.metadata()
            existing, replaces = _in_the_way(topic, cluster), None
            if existing is not None and not self._plan.may_replace(existing):
                raise topic_in_the_way(existing)
            with suppress(MetadataConflict) if attempts_left else nullcontext():  # a leader changed
                if existing is not None:
                    copy = SetAside(self._remote, existing, cluster)
                    replaces = await copy.run()
                    self._kept |= {existing.name: copy.kept_as} if copy.kept_as else {}
                await self._restore_topic(topic, replaces=replaces)
                return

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
        try:
            response, _ = await self._remote.call(apis.RESTORE_TOPIC, request)
        except FlyqError as error:
            raise type(error)(f"{topic.new.name}: {error.message}", error.details) from None
        self._topic_ids[topic.source_id] = response.topic_id

    async def _restore_partition(self, topic: TopicPlan, number: int, on_progress: Callable[[int], None]) -> None:
        partition = topic.partitions[number]
        request = b.RestoreRecordsRequest(self._topic_ids[topic.source_id], number, partition.start_offset)

        async def send(*data: memoryview) -> int:
            response, _ = await self._remote.call_leader(topic.new.name, apis.RESTORE_RECORDS, request, data)
            return response.next_offset

        offset = await send()  # a request without records returns the offset at which to continue
        on_progress(sum(file.size for file in partition.files if file.next_offset <= offset))
        cut = await self._scan(partition) if partition.transactional and offset != partition.end_offset else None
        while offset != partition.end_offset:
            chunks = _resolved(self._chunks(partition, offset), cut)
            chunk, size = await asyncio.to_thread(next, chunks, _END)
            if chunk is None or parse_header(chunk.data).base_offset != offset:
                raise CorruptState(f"{topic.new.name}-{number} does not match the backup; delete the topic")
            while chunk is not None:
                offset, following = await asyncio.gather(send(chunk.data), asyncio.to_thread(next, chunks, _END))
                on_progress(size)
                chunk, size = following if offset == chunk.next_offset else _END

    async def _scan(self, partition: PartitionBackup) -> PartitionCut:
        """Find the outcome of each transaction. This needs its own pass, because a marker follows its records."""
        cut = PartitionCut(self._plan.cut)

        def scan(file: DataFile) -> None:
            for chunk in self._directory.chunks(file):
                cut.scan(chunk.data)

        for file in partition.files:
            await asyncio.to_thread(scan, file)
        return cut

    def _chunks(self, partition: PartitionBackup, offset: int) -> Iterator[Chunk]:
        """Yield the batches from `offset` on. Empty "hole" batches fill the offsets before the first file."""
        first = partition.files[0].base_offset if partition.files else partition.start_offset
        for base in range(offset, first, MAX_HOLE_OFFSETS):
            end = min(base + MAX_HOLE_OFFSETS, first)
            yield Chunk(memoryview(hole_batch(base, end - 1, 0)), end, 0)
        for file in partition.files:
            for chunk in self._directory.chunks(file) if file.next_offset > offset else ():
                if chunk.next_offset > offset:
                    restored = leading_batches(chunk.data, parse_header(chunk.data).base_offset, below=offset)
                    yield chunk._replace(data=chunk.data[len(restored.data) :])

    async def _restore_group(self, group: b.ExportedGroup) -> None:
        call = self._remote.call
        has_runs = any(entry.share and entry.share.runs for entry in group.offsets)
        for entries in pages(group.offsets, _SHARE_STATES_PER_REQUEST if has_runs else _ITEMS_PER_REQUEST):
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
            with suppress(UnknownGroup):  # brokers before 0.3.0 cannot store the configs of a group without offsets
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


def _in_the_way(topic: TopicPlan, cluster: b.ClusterMetadata) -> b.ExportedTopic | None:
    return next((t for t in cluster.topics if t.name == topic.new.name and t.restored_from != topic.marker), None)


def _resolved(chunks: Iterable[Chunk], cut: PartitionCut | None) -> Iterator[tuple[Chunk | None, int]]:
    """Yield each chunk without its uncommitted transactions, together with its original size in the backup."""
    for chunk in chunks:
        yield chunk if cut is None else chunk._replace(data=memoryview(cut.resolve(chunk.data))), len(chunk.data)


def pages(items: list[T], size: int = _ITEMS_PER_REQUEST) -> Iterator[list[T]]:
    return (items[start : start + size] for start in range(0, len(items), size))


def raise_first_error(results: Iterable[Result], *ignored: type[FlyqError]) -> None:
    """Raise the first error in `results` that is not of an `ignored` type."""
    for result in results:
        if result.error and not isinstance(error := error_from_code(result.error, result.message), ignored):
            raise error
