"""Makes sure that the schema ids in restored records mean in the cluster what they meant in the backup.

A cluster without `_schemas` gets the backup's. Any other keeps its own, and gains the ids that the records need.
"""

from __future__ import annotations

import asyncio
import uuid
from functools import partial

import msgspec

from flyq.backup.directory import BackupDirectory
from flyq.backup.manifest import Manifest, PartitionBackup
from flyq.backup.restoring.plan import RestoreOptions, RestorePlan
from flyq.client.bulk.remote import Remote
from flyq.host.filesystem import Buffer
from flyq.model.errors import FlyqError, RegistryRefused
from flyq.model.messages.backup import ClusterMetadata, ExportedTopic, ExportRecordsRequest
from flyq.model.messages.registry import Alteration, AlterSchemasRequest
from flyq.model.names import SCHEMAS_TOPIC
from flyq.protocol import apis
from flyq.records.header import iter_headers
from flyq.registry.records import decode_batches, stored_records
from flyq.registry.restoring import RestoredSchema, differing_ids, reused_ids, with_references
from flyq.registry.state import RegistryState
from flyq.schema import framing

_WITHOUT_SCHEMAS = (
    f"to restore the records without their schemas, also name {SCHEMAS_TOPIC} and pass --rename "
    f"{SCHEMAS_TOPIC}={SCHEMAS_TOPIC}-old"
)


def _topic_in(cluster: ClusterMetadata) -> ExportedTopic | None:
    return next((topic for topic in cluster.topics if topic.name == SCHEMAS_TOPIC), None)


async def select_schemas(
    remote: Remote, cluster: ClusterMetadata, manifest: Manifest, options: RestoreOptions
) -> RestoreOptions:
    """Return `options`, with the decision whether to restore the backup's `_schemas` as a topic."""
    named = (*(options.topics or ()), *options.rename, *options.rename.values())
    if SCHEMAS_TOPIC not in manifest.partitions or SCHEMAS_TOPIC in named:
        return options
    existing = _topic_in(cluster)
    if existing is None or existing.standby or (existing.incomplete and existing.restored_from == manifest.backup_id):
        return options if options.topics is None else options._replace(topics=[*options.topics, SCHEMAS_TOPIC])
    # Replacing the registry would lose the schemas of the records that stay, or that --replace sets aside.
    if options.topics is None and options.replace and not existing.incomplete:
        return options._replace(keeps_schemas=(await read_cluster(remote, existing)).is_claimed)
    return options


async def plan_schemas(remote: Remote, directory: BackupDirectory, manifest: Manifest, plan: RestorePlan) -> None:
    """Set `plan.schemas`. Raises `RegistryRefused` if restored records would have wrong or unknown ids."""
    if plan.standby or SCHEMAS_TOPIC not in manifest.partitions or not plan.pending:
        return
    if any(topic.partitions is manifest.partitions[SCHEMAS_TOPIC] for topic in plan.topics):
        return
    existing = _topic_in(await remote.metadata())
    current = RegistryState() if existing is None else await read_cluster(remote, existing)
    backup = await asyncio.to_thread(_read_backup, directory, manifest.partitions[SCHEMAS_TOPIC][0])
    differing = await asyncio.to_thread(differing_ids, backup, current)
    reused = await asyncio.to_thread(reused_ids, backup, current)
    if not differing and not reused:
        return
    needed: dict[int, RestoredSchema] = {}
    for topic in plan.pending:
        used: set[int] = set()
        for partition in topic.partitions:
            used |= await _used_ids(directory, partition, backup, differing | reused)
        schemas = {it.version.id: it for it in with_references(backup, used & differing) if it.version.id in differing}
        if wrong := sorted(it for it in {*schemas, *used} if it in reused or current.uses(it)):
            raise RegistryRefused(
                f"the records of {topic.new.name} need schema {wrong[0]}, but this cluster has given that id to "
                f"another schema; nothing was restored; if no record or producer uses this cluster's schemas, first "
                f"restore {SCHEMAS_TOPIC} alone with --replace; or, {_WITHOUT_SCHEMAS}"
            )
        needed |= schemas
    if needed and not current.is_claimed:
        raise RegistryRefused(
            f"the records need schema {min(needed)}, which this cluster lacks, and an external registry writes its "
            f"topic {SCHEMAS_TOPIC}; nothing was restored; import the schema there, or, {_WITHOUT_SCHEMAS}"
        )
    plan.schemas = list(needed.values())
    if needed:
        plan.warnings.append(f"{len(needed)} schema(s) of the records will be added to the registry, as soft-deleted")


async def restore_schemas(remote: Remote, schemas: list[RestoredSchema]) -> None:
    """Add the schemas of a plan. This can be repeated."""
    for schema in schemas:
        await remote.send(apis.ALTER_SCHEMAS, AlterSchemasRequest(Alteration.RESTORE), msgspec.json.encode(schema))


async def read_cluster(remote: Remote, topic: ExportedTopic) -> RegistryState:
    """Return what the cluster's `_schemas` holds, even if that topic is closed."""
    state, offset = RegistryState(), 0
    while True:
        request = ExportRecordsRequest(topic.topic_id, 0, offset, cut=remote.index)
        try:
            _, data = await remote.call_leader(SCHEMAS_TOPIC, apis.EXPORT_RECORDS, request)
        except FlyqError as error:
            raise type(error)(f"the cluster's schemas cannot be compared with the backup's: {error.message}") from None
        if not data:
            return state
        state.apply(await asyncio.to_thread(decode_batches, data, offset))
        offset = max(header.next_offset for _, header in iter_headers(data))


def _read_backup(directory: BackupDirectory, partition: PartitionBackup) -> RegistryState:
    state = RegistryState()
    for chunk in directory.read_files(partition.files):
        state.apply(decode_batches(chunk.data, partition.start_offset))
    return state


async def _used_ids(
    directory: BackupDirectory, partition: PartitionBackup, backup: RegistryState, wanted: set[int]
) -> set[int]:
    """Return the `wanted` ids that a partition uses. It reads one chunk per step, so that it can be interrupted."""
    chunks, used = directory.read_files(partition.files), set[int]()
    while chunk := await asyncio.to_thread(partial(next, chunks, None)):
        used |= wanted & await asyncio.to_thread(ids_in, chunk.data, partition.start_offset, backup)
    return used


def ids_in(data: Buffer, start: int, backup: RegistryState) -> set[int]:
    """Return the ids that the records from offset `start` on name."""
    ids: set[int | None] = set()
    prefixes: set[bytes] = set()
    for record in stored_records(data):
        if record.offset >= start:
            ids.update((framing.schema_id(record.key), framing.schema_id(record.value)))
            if record.headers:
                prefixes.update(framing.header_prefix(record.headers, field) for field in ("key", "value"))
    guids = {str(uuid.UUID(bytes=bytes(prefix[1 : framing.GUID_PREFIX_SIZE]))) for prefix in prefixes if prefix}
    ids.update(version.id for guid in guids for version in backup.with_guid(guid))
    return {schema_id for schema_id in ids if schema_id is not None}
