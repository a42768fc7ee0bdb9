"""Find partitions whose leader serves records that a follower has deleted, because it cannot verify that (L16)."""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING

import msgspec

from flyq.cli.doctor.finding import WARNING, Finding
from flyq.model import reasons as codes

if TYPE_CHECKING:
    from flyq.cli.doctor.facts import Facts
    from flyq.client.admin.admin import Admin
    from flyq.client.admin.topics import BrokerLog

MAX_LISTED = 5


class UndoneDeletion(msgspec.Struct):
    """A partition whose log begins at `leader_start` on its leader, but at `follower_start` on an in-sync follower."""

    topic: str
    partition: int
    leader_start: int
    follower: int
    follower_start: int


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
        (it.log.topic, it.log.partition, it.broker_id): it.log.log_start_offset
        for it in logs
        if it.log.log_start_offset >= 0
    }


def undone_deletions(facts: Facts) -> Iterator[Finding]:
    """Report each partition with the command that deletes its records again."""
    for it in facts.undone_deletions[:MAX_LISTED]:
        observation = (
            f"the leader serves offsets {it.leader_start} to {it.follower_start - 1}, "
            f"which broker {it.follower} has deleted"
        )
        command = f"delete-records -p {it.partition} --before {it.follower_start} -- {shlex.quote(it.topic)}"
        advice = f"if you deleted them, run flyq admin partitions {command}; retention repeats its own deletions"
        yield Finding(WARNING, codes.DELETION_UNDONE, f"{it.topic}-{it.partition}", observation, advice)
    if rest := len(facts.undone_deletions[MAX_LISTED:]):
        advice = "resolve the listed ones and run flyq doctor again"
        yield Finding(WARNING, codes.DELETION_UNDONE, f"{rest} more partitions", "the same problem", advice)
