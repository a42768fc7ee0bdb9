"""Admin operations that pause and resume consumer groups and queues."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import timedelta

from flyq.client.admin.base import BaseAdmin
from flyq.client.admin.groups import GroupName
from flyq.client.arguments import checked_methods, to_ms
from flyq.client.settings import id_bytes
from flyq.model.errors import UsageError
from flyq.model.ids import TopicPartition
from flyq.model.inputs.reasons import check_reason
from flyq.model.limits import MAX_PAUSE_MS
from flyq.model.messages.pause import PauseGroupRequest, PauseInfo, ResumeGroupRequest, Scope
from flyq.protocol import apis


@checked_methods
class PauseAdmin(BaseAdmin):
    async def pause_group(
        self,
        group: GroupName,
        topics: Iterable[str | TopicPartition] | None = None,
        *,
        reason: str,
        duration_ms: int | timedelta | None = None,
        wait_ms: int | timedelta = 30_000,
        dry_run: bool = False,
        timeout_ms: int | timedelta = 30_000,
    ) -> PauseInfo:
        """Stop a group or queue from receiving records, while its members keep running.

        The pause replaces an earlier one of the same partitions. It does not affect consumers that assign partitions
        themselves.

        Args:
            group: The group ID.
            topics: Topic names and partitions, or `None` for the whole group.
            reason: Why, in one line. Workers log it, and commands show it.
            duration_ms: After this many milliseconds, the pause ends by itself. `None` means never.
            wait_ms: How long to wait until the members have released the partitions, in milliseconds.
            dry_run: Validate the request without applying it.
            timeout_ms: How long the broker may take to store the pause, in milliseconds.

        Returns:
            The pause. Its `state` is `paused`, or `pausing` if handlers may still be running after `wait_ms`.

        Raises:
            UnknownGroup: The group does not exist.
            UnknownTopic: A topic does not exist.
            UnknownPartition: A partition does not exist.
            WrongGroupType: The group belongs to Kafka Streams or Kafka Connect.
            InvalidRequest: The reason is empty, a broker is too old, or the group's position in a partition is unknown.
            MetadataConflict: Someone resumed or paused the group again during the wait.
            UsageError: `topics` is empty, or `reason` or `duration_ms` is invalid.
        """
        check_reason(reason)
        duration = 0 if duration_ms is None else to_ms(duration_ms)
        if duration_ms is not None and not 0 < duration <= MAX_PAUSE_MS:
            raise UsageError("the duration of a pause must be from 1 ms to 10 years; omit it for no deadline")
        wait_ms, timeout_ms = to_ms(wait_ms), to_ms(timeout_ms)
        request = PauseGroupRequest(
            id_bytes("group", group), reason, _scope(topics), duration, wait_ms, timeout_ms, dry_run
        )
        return (await self._executor.write_operator_action(apis.PAUSE_GROUP, request, wait_ms + timeout_ms)).pause

    async def resume_group(
        self,
        group: GroupName,
        topics: Iterable[str | TopicPartition] | None = None,
        *,
        reason: str = "",
        dry_run: bool = False,
        timeout_ms: int | timedelta = 30_000,
    ) -> bool:
        """Let a paused group or queue continue at its committed offsets.

        Args:
            group: The group ID.
            topics: Topic names and partitions, or `None` for the whole group. The rest of a wider pause stays.
            reason: Why, for the audit log.
            dry_run: Validate the request without applying it.
            timeout_ms: How long the broker may take, in milliseconds.

        Returns:
            Whether any of it was paused.

        Raises:
            UnknownGroup: The group does not exist.
            UnknownTopic: A topic does not exist.
            UnknownPartition: A partition does not exist.
            InvalidRequest: A broker is too old.
            UsageError: `topics` is empty.
        """
        check_reason(reason)
        timeout_ms = to_ms(timeout_ms)
        request = ResumeGroupRequest(id_bytes("group", group), _scope(topics), reason, timeout_ms, dry_run)
        return (await self._executor.write_operator_action(apis.RESUME_GROUP, request, timeout_ms)).changed


def _scope(topics: Iterable[str | TopicPartition] | None) -> Scope:
    if topics is None:
        return {}
    if isinstance(topics, str | TopicPartition) or not (named := list(topics)):
        raise UsageError("topics must be a list with at least one topic name or partition, or None for the whole group")
    numbers: dict[str, list[int]] = {}
    for topic, partition in (item for item in named if not isinstance(item, str)):
        numbers.setdefault(topic, []).append(partition)
    whole: Scope = {item: () for item in named if isinstance(item, str)}
    return {topic: tuple(partitions) for topic, partitions in numbers.items()} | whole
