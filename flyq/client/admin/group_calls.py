"""Groups as brokers describe them, and offsets that are set only where nobody has moved them meanwhile: below `Admin`,
for tools that show everything and compare what they saw."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable, Mapping, Sequence

from flyq.client.admin.cluster import ClusterAdmin
from flyq.client.consumer.offset_lag import OffsetLag, standings
from flyq.model.errors import FlyqError, NotAvailable, error_from_code
from flyq.model.ids import TopicPartition
from flyq.model.limits import MAX_COMMIT_ENTRIES
from flyq.model.messages import offset as o
from flyq.protocol import apis

_GRACE = 2.0
_OFFSETS_PER_ANSWER = 2_000
"""Of groups described together, as far as their listing tells: keeps answers small."""
_GROUPS_PER_REQUEST = 500
_REQUEST_BYTES = 192 * 1024
"""Of the 256 KiB that a request's metadata may have."""
_ENTRY_BYTES = 64


class GroupCalls(ClusterAdmin):
    """Made from `client.admin` by `of`. Group ids are bytes."""

    @classmethod
    def of(cls, admin: ClusterAdmin) -> GroupCalls:
        """Of the same cluster."""
        return cls(admin._cluster)

    async def describe(self, groups: Mapping[bytes, int] | Iterable[bytes]) -> dict[bytes, o.GroupInfo]:
        """Members, assignments and committed offsets; a description's `error` says what is wrong with it. A mapping
        tells how many offsets to expect of each group, from its listing."""
        expected = groups if isinstance(groups, Mapping) else dict.fromkeys(groups, 100)
        found: dict[bytes, o.GroupInfo] = {}
        async for info in self._described(expected):
            found[info.group] = info
        return found

    async def _described(self, expected: Mapping[bytes, int]) -> AsyncIterator[o.GroupInfo]:
        """An answer may leave groups out that would make it too large: they are asked for again."""
        left = list(expected)
        while left:
            some: list[bytes] = []
            room = _OFFSETS_PER_ANSWER
            while len(some) < min(len(left), _GROUPS_PER_REQUEST) and (room > 0 or not some):
                room -= expected[left[len(some)]]
                some.append(left[len(some)])
            answer: o.DescribeGroupsResponse = await self._ask(
                apis.DESCRIBE_GROUPS, o.DescribeGroupsRequest(some), o.DescribeGroupsResponse
            )
            if not answer.groups:
                raise NotAvailable("the broker described none of the groups that it was asked about")
            for info in answer.groups:
                yield info
            left = left[len(answer.groups) :]

    async def standings(
        self, offsets: Mapping[TopicPartition, int], *, timeout: float, times: bool = True
    ) -> dict[TopicPartition, OffsetLag | FlyqError]:
        """How far partitions go beyond these offsets; see `standing`."""
        return await standings(self._cluster, offsets, timeout=timeout, times=times)

    async def reset_offsets(
        self, group: bytes, resets: Sequence[o.ResetPartition], *, timeout_ms: int = 30_000, dry_run: bool = False
    ) -> None:
        """Set committed offsets of a group without members; makes the group. All or nothing as long as they fit a
        request, which some thousand do. Raises `GroupHasMembers`, `OffsetConflict` ..."""
        for part in request_parts(resets):
            request = o.ResetOffsetsRequest(group, part, timeout_ms, dry_run)
            answer: o.GroupResult = await self._once(apis.RESET_OFFSETS, request, o.GroupResult, timeout_ms)
            if answer.error:
                raise error_from_code(answer.error, answer.message, answer.details)


def request_parts(resets: Sequence[o.ResetPartition]) -> list[list[o.ResetPartition]]:
    """In pieces that a request may have."""
    parts: list[list[o.ResetPartition]] = []
    size = 0
    for reset in resets:
        cost = _ENTRY_BYTES + len(reset.metadata)
        if not parts or size + cost > _REQUEST_BYTES or len(parts[-1]) >= MAX_COMMIT_ENTRIES:
            parts.append([])
            size = 0
        parts[-1].append(reset)
        size += cost
    return parts
