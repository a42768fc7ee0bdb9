"""Prints what a deletion covers, on standard error and even with `--yes` or `--dry-run`."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Mapping, Sequence
from typing import TYPE_CHECKING, TypeVar

from flyq.cli.admin.deletion.estimate import Deletion, Estimate, add_readers
from flyq.cli.admin.deletion.space_estimate import Cut
from flyq.cli.admin.deletion.space_preview import preview_space
from flyq.cli.common.output import note
from flyq.cli.common.results import error_of
from flyq.model.errors import FlyqError, RequestTimedOut, UnknownGroup
from flyq.model.ids import PartitionId
from flyq.model.limits import MAX_TOPICS_PER_REQUEST
from flyq.model.security import ANONYMOUS

if TYPE_CHECKING:
    from flyq.client.admin.client import AdminClient
    from flyq.model.messages import core as m

T = TypeVar("T")

_WAIT_SECONDS, _MAX_WAIT_SECONDS = 3.0, 15.0
_PARTITIONS_PER_SECOND = 1_000
_GRACE_SECONDS = 2.0
"""A step outlasts its wait for leaders, so that an offline partition does not discard the counts of the others."""


async def preview_deletions(
    client: AdminClient, deletions: Mapping[str, Deletion], *, show_zero: bool = True
) -> list[str]:
    """Print how many records each topic will lose, and which groups have not read them.

    What cannot be counted in time is reported as unknown. That is no error, because offline topics can be changed too.

    Args:
        client: A connected client.
        deletions: What to delete, by topic.
        show_zero: Also print the topics that lose nothing.

    Returns:
        The topics that will or may lose records.
    """
    if not deletions:
        return []
    estimates, uncounted = await _preview(client, deletions, show_zero=show_zero)
    return [*(estimate.topic for estimate in estimates if estimate.may_delete), *uncounted]


async def preview_cutoffs(client: AdminClient, topic: str, before: dict[int, int]) -> dict[int, range]:
    """Preview a deletion `before` each partition's offset. Return the offsets that each counted partition loses."""
    estimates, _ = await _preview(client, {topic: Deletion(before=before)}, show_zero=True)
    return estimates[0].deleted if estimates else {}


async def _preview(
    client: AdminClient, deletions: Mapping[str, Deletion], *, show_zero: bool
) -> tuple[list[Estimate], list[str]]:
    """Print the preview. Return the estimates, and the topics that have none."""
    try:
        topics = await in_time(client, _describe_topics(client, list(deletions)))
        errors = {name: error for name, topic in topics.items() if (error := error_of(topic))}
        described = [topic for topic in topics.values() if not topic.error]
        estimates = await _count(client, described, deletions)
    except FlyqError as failure:
        estimates, errors = [], dict.fromkeys(deletions, failure)
    affected = [estimate for estimate in estimates if estimate.may_delete]
    try:
        caveat = await in_time(client, _find_readers(client, affected)) if affected else ""
    except FlyqError as failure:
        caveat = f"flyq: warning: cannot check which groups have not read these records: {failure.message}"
    for estimate in estimates if show_zero else affected:
        for line in estimate.lines():
            note(line)
    for name, reason in errors.items():
        note(f"{name}: cannot count the records to delete, or check who has read them: {reason.message}")
    if caveat:
        note(caveat)
    if any(deletion != Deletion() for deletion in deletions.values()):  # a deleted topic always frees its space
        await preview_space(client._require_open_cluster(), _cuts(estimates))
    return estimates, list(errors)


def _cuts(estimates: Sequence[Estimate]) -> dict[PartitionId, Cut]:
    """Return where each partition will start, unless compaction or a plugin chooses its records."""
    return {
        PartitionId(estimate.topic_id, number): Cut(offsets.stop, estimate.deletion.size_limit)
        for estimate in estimates
        if not any(loss.is_selective for loss in estimate.deletion.losses)
        for number, offsets in estimate.deleted.items()
    }


async def in_time(client: AdminClient, step: Awaitable[T], seconds: float = _WAIT_SECONDS) -> T:
    """Await one step of a preview. Raises its `FlyqError`, or `RequestTimedOut` after a few seconds."""
    cluster = client._require_open_cluster()
    seconds = cluster.link_wait(seconds) + _GRACE_SECONDS
    try:
        async with asyncio.timeout(seconds):
            return await step
    except TimeoutError:
        raise RequestTimedOut(cluster.explain(f"no response within {seconds:.1f} s")) from None


async def has_login(client: AdminClient) -> bool:
    """Return whether the client is a user, from whom listings may hide entries without a sign. Raises `FlyqError`."""
    connection = await client._require_open_cluster().any_connection()
    return getattr(connection, "principal", "") not in ("", ANONYMOUS)


async def _describe_topics(client: AdminClient, names: Sequence[str]) -> dict[str, m.TopicDescription]:
    topics: dict[str, m.TopicDescription] = {}
    for start in range(0, len(names), MAX_TOPICS_PER_REQUEST):
        topics |= await client.admin.describe_topics(names[start : start + MAX_TOPICS_PER_REQUEST], raise_errors=False)
    return topics


async def _count(
    client: AdminClient, topics: Sequence[m.TopicDescription], deletions: Mapping[str, Deletion]
) -> list[Estimate]:
    from flyq.cli.admin.deletion.counting import count_offsets  # imports the client, which --help does not need

    cluster, partitions = client._require_open_cluster(), sum(len(topic.partitions) for topic in topics)
    seconds = min(_WAIT_SECONDS + partitions / _PARTITIONS_PER_SECOND, _MAX_WAIT_SECONDS)
    return await in_time(client, count_offsets(cluster, topics, deletions, cluster.link_wait(seconds)), seconds)


async def _find_readers(client: AdminClient, estimates: Sequence[Estimate]) -> str:
    """Add the groups to `estimates`, and return a note about any that may be missing. Raises `FlyqError`."""
    listed = {it.group: it.partitions for it in await client.admin.list_groups() if it.partitions or it.members}
    groups = (await client.admin._groups.describe(listed)).values()
    add_readers(estimates, groups)
    for group in groups:
        if (error := error_of(group)) and not isinstance(error, UnknownGroup):
            raise error
    return "only the groups that you may describe were checked for unread records" if await has_login(client) else ""
