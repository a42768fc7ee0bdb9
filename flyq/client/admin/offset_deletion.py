"""Deletes some of a group's committed offsets, also while the group has members."""

from __future__ import annotations

from collections.abc import Iterable

from flyq.client.admin.executor import RequestExecutor
from flyq.model.errors import FlyqError, GroupSubscribedToTopic, UnknownPartition, UsageError, error_from_code
from flyq.model.ids import TopicPartition
from flyq.model.messages.kafka_group import DeleteOffsetsRequest, NamedOffset
from flyq.protocol import apis

_PARTITIONS_PER_REQUEST = 500
"""This many fit in one request, even with the longest topic names."""
_TIMEOUT_MS = 30_000


async def delete_offsets(
    executor: RequestExecutor, group: bytes, partitions: Iterable[TopicPartition], *, dry_run: bool, raise_errors: bool
) -> dict[TopicPartition, FlyqError | None]:
    wanted = list(partitions)
    if not all(isinstance(tp, tuple) and len(tp) == 2 for tp in wanted):
        raise UsageError("partitions must be a list of TopicPartition")
    items = [NamedOffset(topic=topic, partition=partition) for topic, partition in dict.fromkeys(wanted)]
    errors: dict[TopicPartition, FlyqError | None] = {}
    for start in range(0, len(items), _PARTITIONS_PER_REQUEST):
        request = DeleteOffsetsRequest(group, items[start : start + _PARTITIONS_PER_REQUEST], dry_run)
        response = await executor.write(apis.DELETE_OFFSETS, request, _TIMEOUT_MS)
        errors |= {TopicPartition(it.topic, it.partition): _error(it) for it in response.partitions}
    if raise_errors and (error := next(filter(None, errors.values()), None)):
        raise error
    return errors


def _error(result: NamedOffset) -> FlyqError | None:
    if result.error == GroupSubscribedToTopic.code:
        return GroupSubscribedToTopic(f"a member subscribes to {result.topic}; stop it or change its subscription")
    if result.error == UnknownPartition.code:
        return UnknownPartition(f"there is no partition {result.topic}-{result.partition}")
    return error_from_code(result.error, result.message, result.details) if result.error else None
