"""Finds the groups that read the destinations of a replay, as far as the user may describe them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from flyq.broker.services.dead_letters.calls import Calls
from flyq.model.dead_letters import DEAD_LETTER_GROUP
from flyq.model.errors import FlyqError, UnknownGroup, error_from_code
from flyq.model.messages import offset as o


class Audience(NamedTuple):
    """`readers` has the groups that subscribe to each topic or have offsets in it."""

    readers: dict[str | None, set[bytes]]
    kafka_groups: set[bytes]


async def find_audience(calls: Calls, topic_names: Mapping[int, str]) -> Audience:
    """Raises `FlyqError` if a listed group cannot be described."""
    audience = Audience({}, set())
    try:
        for group in await _describe_all(calls):
            subscribed = (name for member in group.members for name in member.topics)
            for topic in {*subscribed, *(topic_names.get(offset.topic_id) for offset in group.offsets)} - {None}:
                audience.readers.setdefault(topic, set()).add(group.group)
            if group.classic is not None or any(member.subscription is not None for member in group.members):
                audience.kafka_groups.add(group.group)
    except FlyqError as error:
        raise type(error)(f"cannot check which groups would handle the records: {error.message}") from None
    return audience


async def _describe_all(calls: Calls) -> list[o.GroupInfo]:
    groups: list[o.GroupInfo] = []
    page = o.ListGroupsResponse(more=True)
    while page.more:
        page = await calls(o.ListGroupsRequest(page.groups[-1].group if page.groups else b""), o.ListGroupsResponse)
        names = [listing.group for listing in page.groups if listing.group != DEAD_LETTER_GROUP]
        while names:  # a full response omits the last groups
            described = (await calls(o.DescribeGroupsRequest(names), o.DescribeGroupsResponse)).groups
            groups += described
            names = names[len(described) :]
    for group in groups:
        if group.error not in (0, UnknownGroup.code):
            raise error_from_code(group.error, group.message)
    return groups
