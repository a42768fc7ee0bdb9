"""The requests of an import to FlyQ."""

from __future__ import annotations

from msgspec.structs import replace

from flyq.backup.restoring.execution import pages, raise_first_error
from flyq.backup.restoring.schemas import read_cluster
from flyq.backup.restoring.survey import closed_log_bounds
from flyq.client.api import Client
from flyq.client.bulk.remote import Remote
from flyq.kafka_import.batches import Chunk
from flyq.kafka_import.offsets import GroupPlan
from flyq.kafka_import.plan import Action, PartitionCopy, TopicCopy
from flyq.kafka_import.settings import PARTITIONER, effective
from flyq.kafka_import.source.groups import SourceGroup
from flyq.model.errors import OffsetConflict, UnknownTopic
from flyq.model.messages import backup as b
from flyq.model.messages.core import AlterTopicsRequest, DeleteTopicsRequest, TopicAlteration
from flyq.model.messages.offset import AlterGroupRequest, ResetOffsetsRequest
from flyq.model.names import SCHEMAS_TOPIC
from flyq.protocol import apis
from flyq.registry.state import RegistryState


class Destination:
    """The FlyQ cluster. Methods retry across leader changes, and raise `FlyqError`."""

    def __init__(self, client: Client) -> None:
        self._admin = client.admin
        self._remote = Remote(client)

    @property
    def has_remote_store(self) -> bool:
        """Whether the broker that answered the last call of `metadata` has `storage.remote_url`."""
        return self._remote.has_remote_store

    async def metadata(self) -> b.ClusterMetadata:
        return await self._remote.metadata("imports")

    async def registry(self, cluster: b.ClusterMetadata) -> RegistryState:
        topic = next((topic for topic in cluster.topics if topic.name == SCHEMAS_TOPIC), None)
        return RegistryState() if topic is None else await read_cluster(self._remote, topic)

    async def usable_space(self) -> dict[int, int | None]:
        return await self._remote.usable_space()

    async def validate(self, topic: TopicCopy) -> None:
        """Check that FlyQ would accept the topic, without changing anything."""
        if topic.action is Action.CONTINUE:
            await self._alter(topic, validate_only=True)
        elif not topic.is_open:
            # With its own name, a topic that is to be copied again would pass unchecked, because it exists.
            new = replace(topic.new, name=f"import-{topic.marker}") if topic.existing else topic.new
            await self._remote.call(apis.RESTORE_TOPIC, b.RestoreTopicRequest(new, topic.marker, validate_only=True))

    async def prepare(self, topic: TopicCopy) -> None:
        """Create the closed topic, or update its settings and partition count."""
        if topic.action is Action.CONTINUE:
            await self._alter(topic, validate_only=False)
        else:
            response, _ = await self._remote.call(apis.RESTORE_TOPIC, b.RestoreTopicRequest(topic.new, topic.marker))
            topic.topic_id = response.topic_id

    async def delete(self, topic: TopicCopy) -> None:
        request = DeleteTopicsRequest([topic.name], ids={topic.name: topic.topic_id})
        response, _ = await self._remote.call(apis.DELETE_TOPICS, request)
        raise_first_error(response.topics, UnknownTopic)

    async def open(self, topic: TopicCopy) -> None:
        epoch = max(copy.last_epoch for copy in topic.partitions)
        opening = b.Opening(epoch)
        request = b.RestoreTopicRequest(topic.new, topic.marker, topic.topic_id, opening=opening)
        await self._remote.call(apis.RESTORE_TOPIC, request)
        topic.is_open = True

    async def read_bounds(self, copy: PartitionCopy) -> None:
        """Set the copy's `start` and `end` from its leader."""
        tp = copy.tp
        if copy.topic.is_open:
            copy.start = (await self._admin.list_offsets({tp: "earliest"}))[tp].offset
            copy.end = (await self._admin.list_offsets({tp: "latest"}, isolation_level="read_uncommitted"))[tp].offset
        else:
            copy.start, copy.end = await closed_log_bounds(self._remote, tp.topic, copy.topic.topic_id, tp.partition)

    async def read_batches(self, copy: PartitionCopy, offset: int, max_bytes: int) -> memoryview:
        """Read from a closed topic. The first batch can exceed `max_bytes`."""
        request = b.ExportRecordsRequest(copy.topic.topic_id, copy.tp.partition, offset, max_bytes, frozen=True)
        return (await self._remote.call_leader(copy.tp.topic, apis.EXPORT_RECORDS, request))[1]

    async def set_partitioner(self, topic: TopicCopy, name: str) -> None:
        request = AlterTopicsRequest([TopicAlteration(topic.name, {PARTITIONER: name})])
        raise_first_error((await self._remote.call(apis.ALTER_TOPICS, request))[0].topics)

    async def append(self, copy: PartitionCopy, chunk: Chunk) -> None:
        """Append a chunk, which may be empty, and delete the records below Kafka's log start."""
        start = min(copy.kafka.start if copy.kafka else 0, chunk.end)
        request = b.RestoreRecordsRequest(copy.topic.topic_id, copy.tp.partition, start if start > copy.start else 0)
        payload = [chunk.data] if chunk.data else []
        response, _ = await self._remote.call_leader(copy.tp.topic, apis.RESTORE_RECORDS, request, payload)
        # A new leader may have only the first batches of the chunk. The caller then continues from there.
        if response.next_offset != chunk.end and not chunk.start < response.next_offset < chunk.end:
            raise OffsetConflict(
                f"the copy ends at offset {response.next_offset} instead of {chunk.end}; "
                "check that no other import is running, and run this one again"
            )
        copy.end = response.next_offset
        if start <= copy.end:
            copy.start = max(copy.start, start)

    async def write_offsets(self, group: SourceGroup, plan: GroupPlan) -> None:
        for page in pages(plan.resets):
            request = ResetOffsetsRequest(group.name.encode(), page, share=group.share)
            await self._remote.call(apis.RESET_OFFSETS, request)
        if plan.configs:
            await self._remote.call(apis.ALTER_GROUP, AlterGroupRequest(group.name.encode(), plan.configs))

    async def _alter(self, topic: TopicCopy, *, validate_only: bool) -> None:
        assert topic.existing is not None
        current, wanted = effective(topic.existing.configs), effective(topic.new.configs)
        partitions = topic.new.partitions if topic.new.partitions > topic.existing.partitions else 0
        if partitions or current != wanted:
            change = TopicAlteration(topic.name, wanted, sorted(current.keys() - wanted.keys()), partitions)
            request = AlterTopicsRequest([change], validate_only=validate_only)
            raise_first_error((await self._remote.call(apis.ALTER_TOPICS, request))[0].topics)
