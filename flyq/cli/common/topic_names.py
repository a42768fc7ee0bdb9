"""Resolve topic and partition arguments."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from flyq.cli.common.options import (
    matching,
)
from flyq.model.errors import (
    UnknownPartition,
    UnknownTopic,
)
from flyq.model.ids import TopicPartition
from flyq.model.names import is_internal

if TYPE_CHECKING:
    from flyq.client.api import Client


async def select_topics(
    client: Client, names: Sequence[str], *, regex: bool, changing: bool = False, none_is_fine: bool = False
) -> list[str]:
    """The topics asked for: as they are named, or all that fit one of the expressions, without FlyQ's own for what is
    `changing` topics. Raises `UnknownTopic` when none fits, unless that is fine."""
    if not regex:
        return matching(names, (), regex=False)
    known = [topic.name for topic in await client.admin.list_topics()]
    found = matching(names, [name for name in known if not (changing and is_internal(name))], regex=True)
    if not found and not none_is_fine:
        what = "modifiable topic" if changing else "topic"
        raise UnknownTopic(f"no {what} matches the expression; see flyq admin topics list")
    return found


async def find_partitions(
    client: Client, topics: Sequence[str], numbers: list[int] | None, *, regex: bool, changing: bool = False
) -> list[TopicPartition]:
    """The partitions of topics, as `select_topics` finds these. Raises `UnknownTopic`, `UnknownPartition`."""
    if regex:
        topics = await select_topics(client, topics, regex=True, changing=changing)
    found = []
    for name, topic in (await client.admin.describe_topics(topics)).items():
        there = sorted(part.partition for part in topic.partitions)
        missing = sorted(set(numbers or ()) - set(there))
        if missing:
            raise UnknownPartition(f"{name} has partitions 0 to {len(there) - 1}, not {missing[0]}")
        found += [TopicPartition(name, number) for number in (there if numbers is None else numbers)]
    return found
