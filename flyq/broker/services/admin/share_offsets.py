"""Sets and deletes the offsets of share groups by topic name, with Kafka's rules.

Each handler returns one result per item, and raises the errors that concern the whole group.
"""

from __future__ import annotations

from msgspec.structs import replace

from flyq.broker.services.admin.groups import GroupAdminHandlers
from flyq.broker.services.context import ClusterContext
from flyq.broker.services.coordination.groups import GroupDirectory
from flyq.broker.services.coordination.kafka_offsets import latest_image, partition_key
from flyq.model.errors import GroupHasMembers, InvalidRequest, UnknownGroup, UnknownPartition, UnknownTopic
from flyq.model.limits import MAX_COMMIT_ENTRIES
from flyq.model.messages.kafka_group import AlterShareOffsetsRequest, DeleteShareOffsetsRequest, NamedOffsetsResponse
from flyq.model.messages.offset import NO_OFFSET, ResetOffsetsRequest, ResetPartition
from flyq.model.names import group_text
from flyq.model.request import Peer, Reply, ServiceRequest


class ShareOffsetHandlers:
    def __init__(self, context: ClusterContext, directory: GroupDirectory) -> None:
        self._context = context
        self._groups = GroupAdminHandlers(context, directory)

    async def alter(self, request: ServiceRequest[AlterShareOffsetsRequest]) -> Reply[NamedOffsetsResponse]:
        message, image = request.message, await latest_image(self._context)
        resets, results = {}, []
        for item in message.partitions:
            if item.offset < NO_OFFSET:
                raise InvalidRequest(f"a start offset must be at least 0, or -1 to delete it, not {item.offset}")
            if (key := partition_key(image, item)) is not None:
                resets[key] = ResetPartition(*key, None if item.offset == NO_OFFSET else item.offset)
            results.append(item if key else replace(item, error=UnknownPartition.code))
        await self._reset(request.peer, message.group, list(resets.values()))
        return Reply(NamedOffsetsResponse(results))

    async def delete(self, request: ServiceRequest[DeleteShareOffsetsRequest]) -> Reply[NamedOffsetsResponse]:
        message, image = request.message, await latest_image(self._context)
        group = image.groups.group(message.group) if image.groups is not None else None
        if group is None or not group.share:
            raise UnknownGroup(f"there is no share group {group_text(message.group):.300}")
        if group.members:
            raise GroupHasMembers
        named = {item.topic for item in message.partitions}
        found = {key: name for key in group.offsets if (name := image.topics_by_id[key[0]].name) in named}
        await self._reset(request.peer, message.group, [ResetPartition(*key) for key in found])
        deleted, reason = set(found.values()), "the group has no offsets in this topic"
        results = [
            item if item.topic in deleted else replace(item, error=UnknownTopic.code, message=reason)
            for item in message.partitions
        ]
        return Reply(NamedOffsetsResponse(results))

    async def _reset(self, peer: Peer, group: bytes, resets: list[ResetPartition]) -> None:
        for start in range(0, len(resets), MAX_COMMIT_ENTRIES):
            part = ResetOffsetsRequest(group, resets[start : start + MAX_COMMIT_ENTRIES], share=True)
            await self._groups.reset_offsets(ServiceRequest(peer, part))
