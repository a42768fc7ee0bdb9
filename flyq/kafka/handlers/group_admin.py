"""ListGroups, DescribeGroups, ConsumerGroupDescribe, ShareGroupDescribe and DeleteGroups.

Native groups, whose members use FlyQ's own protocol, appear as KIP-848 groups or share groups.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from functools import partial

from flyq.kafka.api import api
from flyq.kafka.errors import Code, kafka_code
from flyq.kafka.handlers.group_common import (
    GROUP_ERRORS,
    by_topic,
    group_id,
    optional_text,
    read_groups,
    text,
    with_loop_yields,
)
from flyq.kafka.services import run_service
from flyq.kafka.session import Call
from flyq.kafka.tables import group_admin as t
from flyq.kafka.tables import share_groups as s
from flyq.metadata.image.consumer_protocol import encode_assignment, encode_subscription
from flyq.metadata.image.group_configs import ASSIGNOR, DEFAULT_ASSIGNOR
from flyq.model.errors import FlyqError, UnknownGroup
from flyq.model.messages import offset as o
from flyq.model.messages.core import error_fields
from flyq.model.messages.group import CONSUMER, LEAVE_STATIC, Subscription, kafka_member_epoch
from flyq.model.security import Operation, ResourceKind, resource_name

_STATES = {
    "empty": "Empty",
    "stable": "Stable",
    "joining": "PreparingRebalance",
    "syncing": "CompletingRebalance",
    "rebalancing": "Reconciling",
}
_CONSUMER_MEMBER_TYPE = 1


async def list_groups(call: Call, request: t.ListGroupsRequest) -> t.ListGroupsResponse:
    """Lists only the groups that this broker coordinates, because clients query every broker."""
    states, types = ({name.strip().lower() for name in f} for f in (request.states_filter, request.types_filter))
    listed, after = [], b""
    while True:
        page = await run_service(call, o.ListGroupsRequest(after), o.ListGroupsResponse)
        for group in page.groups:
            state, kind = _state(group), "share" if group.share else "classic" if group.classic else "consumer"
            wanted = (not states or state.lower() in states) and (not types or kind in types)
            if wanted and group.coordinator == call.broker.broker_id:
                listed.append(t.ListedGroup(text(group.group), _protocol_type(group), state, kind))
        if not page.more:
            return t.ListGroupsResponse(groups=listed)
        after = page.groups[-1].group
        await asyncio.sleep(0)


def _state(group: o.GroupListing | o.GroupInfo) -> str:
    return _STATES[group.classic.phase if group.classic else group.state]


def _protocol_type(group: o.GroupListing | o.GroupInfo) -> str:
    return "share" if group.share else text(group.classic.protocol_type if group.classic else CONSUMER)


def _assignor(group: o.GroupInfo) -> str:
    name = group.configs.get(ASSIGNOR, DEFAULT_ASSIGNOR)
    # Kafka's "uniform" assignor is FlyQ's "sticky".
    return "uniform" if name == "sticky" else name


def _member_id(group: o.GroupInfo, member: o.MemberInfo) -> str:
    # A native member's id is binary, so it is shown in hex. Only Kafka clients have a `subscription`.
    return text(member.member) if group.classic or member.subscription else member.member.hex()


def _host(member: o.MemberInfo) -> str:
    return "/" + member.host.rsplit(":", 1)[0].strip("[]")


def _assigned(call: Call, keys: list[tuple[int, int]]) -> list[t.TopicPartitions]:
    return [
        t.TopicPartitions(call.broker.topic_uuid(topic_id), name, partitions)
        for topic_id, partitions in by_topic(keys).items()
        if (name := call.broker.topic_name(topic_id)) is not None
    ]


async def _describe(call: Call, name: str, *, share: bool = False) -> o.GroupInfo:
    """Return a group's description or error. A group of the other type is reported as unknown."""
    try:
        message = o.DescribeGroupsRequest([group_id(name)], protocol_data=True)
        info = (await run_service(call, message, o.DescribeGroupsResponse)).groups[0]
    except FlyqError as error:
        return o.GroupInfo(**error_fields(error))
    if info.error or info.share == share:
        return info
    return o.GroupInfo(**error_fields(UnknownGroup(f"group {name} is not a {'share' if share else 'consumer'} group")))


def _add_operations(call: Call, groups: Iterable[t.ClassicGroup | t.ConsumerGroup | s.ShareGroup]) -> None:
    for group in groups:
        if not group.error_code:
            name = resource_name(group.group_id.encode())
            group.authorized_operations = call.authorized_operations(ResourceKind.GROUP, name)


async def describe_groups(call: Call, request: t.DescribeGroupsRequest) -> t.DescribeGroupsResponse:
    """Describes classic groups, and also KIP-848 and native groups for tools that lack ConsumerGroupDescribe."""
    groups = await read_groups(partial(_classic_group, call), dict.fromkeys(request.groups))
    if request.include_authorized_operations:
        _add_operations(call, groups)
    return t.DescribeGroupsResponse(groups=groups)


async def _classic_group(call: Call, name: str) -> t.ClassicGroup:
    info = await _describe(call, name)
    if info.error == UnknownGroup.code:
        return t.ClassicGroup(Code.GROUP_ID_NOT_FOUND if call.version >= 6 else 0, info.message, name, "Dead")
    if info.error:
        return t.ClassicGroup(kafka_code(info.error, GROUP_ERRORS), info.message, name)
    members = []
    for member in info.members:
        described = t.ClassicMember(
            _member_id(info, member), optional_text(member.instance), member.client_id, _host(member)
        )
        if info.classic is None:
            described.member_metadata = encode_subscription(member.topics)
            assigned = _assigned(call, member.assigned)
            described.member_assignment = encode_assignment({topic.topic_name: topic.partitions for topic in assigned})
        else:
            described.member_metadata = member.metadata if info.state == "stable" else b""
            described.member_assignment = member.assignment
        members.append(described)
    protocol = text(info.classic.protocol) if info.classic else _assignor(info)
    return t.ClassicGroup(
        group_id=name,
        group_state=_STATES["syncing"] if info.classic is None and info.state == "rebalancing" else _state(info),
        protocol_type=_protocol_type(info),
        protocol_data=protocol if info.state == "stable" else "",
        members=members,
    )


async def consumer_describe(call: Call, request: t.ConsumerGroupDescribeRequest) -> t.ConsumerGroupDescribeResponse:
    groups = await read_groups(partial(_consumer_group, call), dict.fromkeys(request.group_ids))
    if request.include_authorized_operations:
        _add_operations(call, groups)
    return t.ConsumerGroupDescribeResponse(groups=groups)


async def _consumer_group(call: Call, name: str) -> t.ConsumerGroup:
    info = await _describe(call, name)
    if info.error:
        return t.ConsumerGroup(kafka_code(info.error, GROUP_ERRORS), info.message, name)
    if info.classic is not None:  # the client falls back to DescribeGroups
        return t.ConsumerGroup(Code.GROUP_ID_NOT_FOUND, "the group uses the classic protocol", name)
    members = [_consumer_member(call, info, member) for member in info.members]
    assignments = (
        current_or_target for member in members for current_or_target in (member.assignment, member.target_assignment)
    )
    topics = {topic.topic_name for assignment in assignments for topic in assignment.topic_partitions}
    # `missing_topic_error` is used only for its permission check; the topics need not be missing.
    if any(call.missing_topic_error(topic) == Code.TOPIC_AUTHORIZATION_FAILED for topic in topics):
        return t.ConsumerGroup(Code.TOPIC_AUTHORIZATION_FAILED, "not authorized to describe the group's topics", name)
    epoch = kafka_member_epoch(max((member.epoch for member in info.members), default=0))
    return t.ConsumerGroup(0, None, name, _state(info), epoch, epoch, _assignor(info), members)


def _consumer_member(call: Call, group: o.GroupInfo, member: o.MemberInfo) -> t.ConsumerMember:
    subscription = member.subscription or Subscription(tuple(member.topics))
    return t.ConsumerMember(
        member_id=_member_id(group, member),
        instance_id=optional_text(member.instance),
        # A static member that has left temporarily is reported with the epoch `LEAVE_STATIC` (-2).
        member_epoch=LEAVE_STATIC if member.away else kafka_member_epoch(member.epoch),
        client_id=member.client_id,
        client_host=_host(member),
        subscribed_topic_names=subscription.topics,
        subscribed_topic_regex=text(subscription.pattern),
        assignment=t.Assignment(_assigned(call, member.assigned)),
        target_assignment=t.Assignment(_assigned(call, member.target)),
        member_type=_CONSUMER_MEMBER_TYPE,
    )


async def share_describe(call: Call, request: s.ShareGroupDescribeRequest) -> s.ShareGroupDescribeResponse:
    groups = await read_groups(partial(_share_group, call), dict.fromkeys(request.group_ids))
    if request.include_authorized_operations:
        _add_operations(call, groups)
    return s.ShareGroupDescribeResponse(groups=groups)


async def _share_group(call: Call, name: str) -> s.ShareGroup:
    info = await _describe(call, name, share=True)
    if info.error:
        return s.ShareGroup(kafka_code(info.error, GROUP_ERRORS), info.message, name)
    topics = {topic for member in info.members for topic in member.topics}
    if not all(call.allows(Operation.DESCRIBE, ResourceKind.TOPIC, topic) for topic in topics):
        return s.ShareGroup(Code.TOPIC_AUTHORIZATION_FAILED, "not authorized to describe the group's topics", name)
    members = [
        s.ShareMember(
            member_id=_member_id(info, member),
            member_epoch=kafka_member_epoch(member.epoch),
            client_id=member.client_id,
            client_host=_host(member),
            subscribed_topic_names=member.subscription.topics if member.subscription else member.topics,
            assignment=t.Assignment(_assigned(call, member.assigned)),
        )
        async for member in with_loop_yields(info.members)
    ]
    epoch = kafka_member_epoch(max((member.epoch for member in info.members), default=0))
    return s.ShareGroup(0, None, name, _state(info), epoch, epoch, "simple", members)


async def delete_groups(call: Call, request: t.DeleteGroupsRequest) -> t.DeleteGroupsResponse:
    results = []
    async for name in with_loop_yields(dict.fromkeys(request.groups_names)):
        try:
            code = (await run_service(call, o.DeleteGroupsRequest([group_id(name)]), o.GroupResults)).groups[0].error
        except FlyqError as error:
            code = error.code
        results.append(t.DeleteResult(name, kafka_code(code, GROUP_ERRORS)))
    return t.DeleteGroupsResponse(results=results)


# The first arguments are the API key, the name, the supported versions and the first flexible version.
APIS = (
    api(15, "DescribeGroups", (0, 6), 5, t.DescribeGroupsRequest, t.DescribeGroupsResponse, describe_groups),
    api(16, "ListGroups", (0, 5), 3, t.ListGroupsRequest, t.ListGroupsResponse, list_groups, errors=GROUP_ERRORS),
    api(42, "DeleteGroups", (0, 2), 2, t.DeleteGroupsRequest, t.DeleteGroupsResponse, delete_groups),
    api(69, "ConsumerGroupDescribe", (0, 1), 0, t.ConsumerGroupDescribeRequest, t.ConsumerGroupDescribeResponse,
        consumer_describe),
    api(77, "ShareGroupDescribe", (1, 1), 0, s.ShareGroupDescribeRequest, s.ShareGroupDescribeResponse, share_describe),
)  # fmt: skip
