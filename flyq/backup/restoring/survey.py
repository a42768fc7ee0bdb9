"""Reads from a cluster what a `RestorePlan` needs."""

from __future__ import annotations

from flyq.backup.manifest import Manifest
from flyq.backup.restoring.opening import restart_advice
from flyq.backup.restoring.plan import RestoreOptions, RestorePlan
from flyq.backup.standby import LogBounds
from flyq.backup.takeover import is_same_or_copy
from flyq.client.bulk.concurrency import for_each
from flyq.client.bulk.disk_space import Addition, check_room, space_warnings
from flyq.client.bulk.remote import Remote
from flyq.model.errors import FlyqError, UnsupportedVersion, UsageError
from flyq.model.messages import backup as b
from flyq.model.settings.tiered_config import check_overrides, is_tiered
from flyq.model.settings.topic_config import FROZEN, parse_topic_config
from flyq.protocol import apis

_AFTER_ALL_OFFSETS = 2**63 - 1


async def plan_restore(remote: Remote, manifest: Manifest, options: RestoreOptions, now_ms: int) -> RestorePlan:
    """Compare a backup with the cluster, without changing it. Raises `FlyqError`."""
    cluster, unused = await remote.metadata(), set()
    check_overrides(options.configs, has_store=remote.has_remote_store)
    names = {options.rename.get(name, name) for name in options.topics or manifest.partitions}
    is_original = (options.access or options.standby) and await _is_original(remote, cluster, manifest)
    if options.standby:
        _check_standby(manifest, is_original)

    async def check(topic: b.ExportedTopic) -> None:
        try:
            if await is_unused(remote, topic):
                unused.add(topic.name)
        except FlyqError:
            if topic.name in names:  # any other topic counts as used
                raise

    if options.topics is None:
        adds_defaults = manifest.metadata.configs.keys() - cluster.configs.keys()
        candidates = (topic for topic in cluster.topics if topic.restored_from in ("", FROZEN))
        await for_each((topic for topic in candidates if adds_defaults or topic.name in names), check)
    logs = await _closed_logs(
        remote, [topic for topic in cluster.topics if is_started(topic, manifest) and topic.name in names]
    )
    plan = RestorePlan(
        manifest, cluster, options, remote.principal, now_ms, unused, closed_logs=logs, is_original=is_original
    )
    if options.standby:  # they were planned only to report the problems of a failover in advance
        plan.additions = b.ClusterMetadata(cluster.cluster_id)
    if additions := _additions(plan, logs):
        plan.warnings += space_warnings("restore", additions, await remote.usable_space())
    if not plan.standby and any(topic.new.name not in options.rename.values() for topic in plan.pending):
        plan.restarts = restart_advice(remote.risks, has_gap=plan.offset_gap > 0)
    return plan


def _additions(plan: RestorePlan, logs: dict[str, list[LogBounds]]) -> list[Addition]:
    additions = []
    for topic in plan.pending:
        if is_tiered(topic.new.configs):
            continue
        # A standby topic that is copied again first frees about the space of the records that it has.
        ends = dict(enumerate(log.end for log in (logs[topic.new.name] if topic.discards else topic.logs)))
        for number, partition in enumerate(topic.partitions):
            if size := partition.size_after(ends.get(number, 0)):
                additions.append(Addition(size, topic.new.replication_factor))
    return additions


async def check_room_to_replace(remote: Remote, plan: RestorePlan, cluster: b.ClusterMetadata) -> None:
    """Raise `StorageFull` before a topic is closed, because only a finished restore opens it again (M14).

    It refuses only what is certain not to fit. If the copies of the originals may not, it adds a warning to `plan`.
    """
    originals = {topic.name: topic for topic in plan.replaced if not topic.incomplete}
    replacing = [topic for topic in plan.pending if topic.new.name in originals]
    logs: dict[str, list[b.ExportRecordsResponse]] = {name: [] for name in originals}

    async def measure(item: tuple[b.ExportedTopic, int]) -> None:
        topic, number = item
        request = b.ExportRecordsRequest(topic.topic_id, number, max_bytes=1, cut=remote.index)
        log, _ = await remote.call_leader(topic.name, apis.EXPORT_RECORDS, request)
        if log.log_start_offset < log.log_end_offset:
            logs[topic.name].append(log)

    untiered = [topic for topic in originals.values() if not is_tiered(topic.configs)]
    await for_each(((topic, number) for topic in untiered for number in range(topic.partitions)), measure)
    free = await remote.free_space()
    can_evict = any(is_tiered(topic.configs) for topic in cluster.topics)  # which frees an unknown amount of space
    for topic in replacing:  # each on its own, because removing an original frees the space that its copy has taken
        original = originals[topic.new.name]
        sizes = [] if can_evict else map(_least_copied_bytes, logs[original.name])
        copy = [Addition(size, original.replication_factor) for size in sizes]
        check_room(copy, _min_insync(original, cluster), free)
        check_room([], topic.min_insync_replicas, free)
    copies = [Addition(log.log_size, topic.replication_factor) for topic in untiered for log in logs[topic.name]]
    plan.warnings += space_warnings("copy that --replace keeps", copies, await remote.usable_space())


def _least_copied_bytes(log: b.ExportRecordsResponse) -> int:
    """A copy lacks aborted and deleted records. A low disk has trimmed a segment of which half was deleted (S7)."""
    if log.transactional:
        return 0
    return log.log_size // 2 if log.log_start_offset else log.log_size


def _min_insync(topic: b.ExportedTopic, cluster: b.ClusterMetadata) -> int:
    config = parse_topic_config(cluster.configs | topic.configs)
    return min(config.min_insync_replicas, topic.replication_factor)


def is_started(topic: b.ExportedTopic, manifest: Manifest) -> bool:
    """Whether a closed topic may have some of the backup's records, so that a restore needs only some files."""
    return topic.standby or (topic.incomplete and topic.restored_from == manifest.backup_id)


async def _is_original(remote: Remote, cluster: b.ClusterMetadata, manifest: Manifest) -> bool:
    """Whether the backup is from the cluster's past. One that was rebuilt, or runs on older disks, has the same id."""
    if cluster.cluster_id != manifest.metadata.cluster_id or remote.index < manifest.index:
        return False
    return is_same_or_copy(cluster, (), manifest) or is_same_or_copy(cluster, await remote.lineages(), manifest)


def _check_standby(manifest: Manifest, is_original: bool) -> None:
    if is_original:
        raise UsageError("a cluster cannot be its own standby; after a failover, stop the schedule of --standby")
    if manifest.partitions.keys() - manifest.series.keys():
        raise UnsupportedVersion(
            f"a standby cannot follow backup {manifest.backup_id}, because FlyQ 0.7 or earlier wrote it; upgrade FlyQ "
            "where `flyq admin backup create` runs, and create another backup"
        )


async def is_unused(remote: Remote, topic: b.ExportedTopic) -> bool:
    """Whether the topic has never had a record. One that arrives later is kept by `SetAside`."""
    for number in range(topic.partitions):
        request = b.ExportRecordsRequest(topic.topic_id, number, max_bytes=1, cut=remote.index, frozen=topic.incomplete)
        log, _ = await remote.call_leader(topic.name, apis.EXPORT_RECORDS, request)
        if log.log_end_offset:
            return False
    return True


async def closed_log_bounds(remote: Remote, name: str, topic_id: int, partition: int) -> LogBounds:
    """Ask the leader of a partition that is closed to clients. Raises `FlyqError`."""
    request = b.ExportRecordsRequest(topic_id, partition, _AFTER_ALL_OFFSETS, frozen=True)
    log, _ = await remote.call_leader(name, apis.EXPORT_RECORDS, request)
    return LogBounds(log.log_start_offset, log.log_end_offset)


async def _closed_logs(remote: Remote, topics: list[b.ExportedTopic]) -> dict[str, list[LogBounds]]:
    logs = {topic.name: [LogBounds(0, 0)] * topic.partitions for topic in topics}

    async def read(topic: b.ExportedTopic, number: int) -> None:
        if topic.standby:
            logs[topic.name][number] = await closed_log_bounds(remote, topic.name, topic.topic_id, number)
        else:  # only the end matters, and a restored ACL may deny reading
            request = b.RestoreRecordsRequest(topic.topic_id, number)
            response, _ = await remote.call_leader(topic.name, apis.RESTORE_RECORDS, request)
            logs[topic.name][number] = LogBounds(0, response.next_offset)

    partitions = ((topic, number) for topic in topics for number in range(topic.partitions))
    await for_each(partitions, lambda item: read(*item), small=True)
    return logs
