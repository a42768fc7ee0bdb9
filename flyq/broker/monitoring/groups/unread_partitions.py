"""Finds the partitions that a consumer group leaves out of a topic that it reads, and that its lag therefore omits."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Mapping

from flyq.broker.monitoring.groups.arrivals import Arrivals
from flyq.broker.monitoring.groups.usage import GroupUsage
from flyq.broker.services.context import LogContext
from flyq.broker.services.served_partitions import ServedPartition
from flyq.groups.assigned import owners_of
from flyq.groups.priority import group_batches
from flyq.groups.usage import last_commits
from flyq.host.concurrency.pacing import Paced
from flyq.metadata.image.group_image import GroupState, PartitionKey
from flyq.model.dead_letters import DEAD_LETTER_GROUP
from flyq.model.messages.history import GroupPartitionReport
from flyq.model.reports.group_lag import is_lagging
from flyq.model.reports.lag_rules import UNREAD, Usage

MAX_REPORTS = 1_000

NextRecord = Callable[[ServedPartition, int], Awaitable[int | None]]
"""Returns the offset of the first record from an offset on, or None if there is none or it cannot be read."""


class UnreadPartitions:
    """`reports` has the unread partitions that this broker leads, as of the last `update`.

    Only records that arrived after a group's first offset count, because a consumer that starts at the end of an idle
    partition never commits in it.
    """

    def __init__(self, context: LogContext, arrivals: Arrivals, usage: GroupUsage) -> None:
        self._context = context
        self._arrivals = arrivals
        self._usage = usage
        self.reports: list[GroupPartitionReport] = []

    async def update(self, leaders: Mapping[PartitionKey, ServedPartition], next_record: NextRecord) -> None:
        groups, reports = self._context.image().groups, list[GroupPartitionReport]()
        by_topic: dict[int, list[PartitionKey]] = {}
        async for key in Paced(leaders):
            by_topic.setdefault(key[0], []).append(key)
        for batch in group_batches(groups.partitions) if groups is not None and leaders else ():
            for group_id, group in batch:
                for key, commit_ms in self._left_out(group_id, group, by_topic):
                    first = self._arrivals.first_after(key, self._usage.new_groups.started_ms(group_id))
                    if first is None or len(reports) == MAX_REPORTS or not self._is_overdue(key, first, commit_ms):
                        continue
                    record = await next_record(leaders[key], first)
                    if record is not None and self._is_overdue(key, record, commit_ms):
                        reports.append(GroupPartitionReport(group_id, leaders[key].topic, key[1], notice=UNREAD))
            await asyncio.sleep(0)
        self.reports = reports

    def _left_out(
        self, group_id: bytes, group: GroupState, by_topic: Mapping[int, list[PartitionKey]]
    ) -> Iterator[tuple[PartitionKey, int]]:
        """Yield each partition with neither owner nor offset, and the time of the group's last commit in its topic."""
        commits = {} if group.share or group_id == DEAD_LETTER_GROUP else last_commits(group)
        keys = [key for topic_id in commits for key in by_topic.get(topic_id, ()) if key not in group.offsets]
        if not keys:
            return
        owners = owners_of(self._context.image(), group)
        usages, assigned_topics = self._usage.of(group_id, group, owners), {key[0] for key in owners}
        for key in keys:
            usage = usages[key[0]]
            if key not in owners and (usage is Usage.MANUAL or (usage is Usage.RUNNING and key[0] in assigned_topics)):
                yield key, commits[key[0]]

    def _is_overdue(self, key: PartitionKey, offset: int, commit_ms: int) -> bool:
        """Return whether the group has committed since a record arrived, or should have."""
        now_ms = self._context.wall_ms()
        seconds = self._arrivals.least_seconds(key, offset, now_ms)
        return is_lagging(seconds) or seconds > max(0, now_ms - commit_ms) / 1000
