"""Find partitions whose leader serves records that a follower has deleted, because it cannot verify that (L16)."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from flyq.health.facts import UndoneDeletion

if TYPE_CHECKING:
    from flyq.client.admin.admin import Admin
    from flyq.client.admin.topics import BrokerLog


async def collect(admin: Admin) -> list[UndoneDeletion]:
    """Compare the log start offsets of the replicas on the brokers that respond. Raises `FlyqError`."""
    topics = await admin.list_topics()
    states = {(topic.name, it.partition): it for topic in topics for it in topic.partitions if len(it.isr) > 1}
    if not states:
        return []

    def compare(leaders: dict[tuple[str, int, int], int]) -> list[UndoneDeletion]:
        found = []
        for (topic, number), state in sorted(states.items()):
            start, follower = max((followers.get((topic, number, broker), -1), broker) for broker in state.isr)
            if state.leader is not None and (served := leaders.get((topic, number, state.leader), start)) < start:
                found.append(UndoneDeletion(topic, number, served, follower, start))
        return found

    followers = _starts(await admin.describe_logs(raise_errors=False))
    if not (suspected := compare(followers)):
        return []
    # A leader may have responded just before a deletion, and its follower just after it.
    return compare(_starts(await admin.describe_logs({it.topic for it in suspected}, raise_errors=False)))


def _starts(logs: Iterable[BrokerLog]) -> dict[tuple[str, int, int], int]:
    return {
        (it.log.topic, it.log.partition, it.broker_id): it.log.first_offset_on_disk
        for it in logs
        if it.log.log_start_offset >= 0
    }
