"""Group membership: FindCoordinator, the classic protocol, ConsumerGroupHeartbeat and ShareGroupHeartbeat."""

from __future__ import annotations

from uuid import uuid4

from flyq.kafka.api import Api, api
from flyq.kafka.errors import Code, kafka_code
from flyq.kafka.handlers.group_common import (
    GROUP_ERRORS,
    by_topic,
    group_id,
    optional_bytes,
    optional_text,
    text,
    with_loop_yields,
)
from flyq.kafka.handlers.transaction_common import transactional_id
from flyq.kafka.replies import Body, Result, when_replied
from flyq.kafka.services import run_service
from flyq.kafka.session import Call
from flyq.kafka.tables import groups as t
from flyq.kafka.tables.share_groups import ShareGroupHeartbeatRequest
from flyq.kafka.wire import INT32, Reader
from flyq.model.errors import (
    BrokerBusy,
    FlyqError,
    InvalidConfig,
    InvalidRequest,
    MemberIdRequired,
    NotAuthorized,
    NotAvailable,
    NotReady,
    UnknownMember,
    error_from_code,
)
from flyq.model.limits import MAX_MEMBER_ID
from flyq.model.messages import kafka_group as k
from flyq.model.messages.group import JOIN, LEAVE, GroupHeartbeatResponse, is_waiting
from flyq.model.messages.offset import FindCoordinatorRequest, FindCoordinatorResponse
from flyq.model.messages.share import KafkaShareHeartbeatRequest
from flyq.model.messages.transaction import FindTransactionCoordinatorRequest
from flyq.model.security import ResourceKind

_GROUP_KEY, _TRANSACTION_KEY = 0, 1
_FIND_ERRORS = {
    kind: Code.COORDINATOR_NOT_AVAILABLE if code is Code.NOT_COORDINATOR else code
    for kind, code in GROUP_ERRORS.items()
}
_FIND_TRANSACTION_ERRORS = {**_FIND_ERRORS, NotAuthorized: Code.TRANSACTIONAL_ID_AUTHORIZATION_FAILED}
_JOIN_ERRORS = {
    **GROUP_ERRORS,
    BrokerBusy: Code.COORDINATOR_LOAD_IN_PROGRESS,
    NotReady: Code.COORDINATOR_LOAD_IN_PROGRESS,
    InvalidConfig: Code.UNSUPPORTED_ASSIGNOR,
}


async def find_coordinator(call: Call, request: t.FindCoordinatorRequest) -> t.FindCoordinatorResponse:
    if call.version >= 4:
        found = [
            await _coordinator(call, request.key_type, key) async for key in with_loop_yields(request.coordinator_keys)
        ]
        return t.FindCoordinatorResponse(coordinators=found)
    coordinator = await _coordinator(call, request.key_type, request.key)
    return t.FindCoordinatorResponse(
        0, coordinator.error_code, coordinator.error_message, coordinator.node_id, coordinator.host, coordinator.port
    )


async def _coordinator(call: Call, key_type: int, key: str) -> t.Coordinator:
    try:
        if key_type == _GROUP_KEY:
            found = await run_service(call, FindCoordinatorRequest(group_id(key)), FindCoordinatorResponse)
        elif key_type == _TRANSACTION_KEY:
            found = await run_service(
                call, FindTransactionCoordinatorRequest(transactional_id(key)), FindCoordinatorResponse
            )
        else:
            raise InvalidRequest(f"coordinator key type {key_type} is not supported")
        node = call.nodes().get(found.coordinator)
        if node is None:
            lacking = f"has no Kafka listener {call.peer.listener}".rstrip()
            raise NotAvailable(found.message or f"the coordinator, broker {found.coordinator}, {lacking}")
    except FlyqError as error:
        codes = _FIND_TRANSACTION_ERRORS if key_type == _TRANSACTION_KEY else _FIND_ERRORS
        code = kafka_code(error, codes)
        if key_type == _TRANSACTION_KEY and code is Code.INVALID_REQUEST and call.session.is_librdkafka:
            # librdkafka silently retries any other error. With this one it stops, and reports the message.
            code = Code.TRANSACTIONAL_ID_AUTHORIZATION_FAILED
        return t.Coordinator(key, error_code=code, error_message=error.message)
    return t.Coordinator(key, found.coordinator, node.host, node.port)


async def join_group(call: Call, request: t.JoinGroupRequest) -> t.JoinGroupResponse:
    message = k.JoinGroupRequest(
        group_id(request.group_id),
        request.member_id.encode(),
        request.protocol_type.encode(),
        tuple((protocol.name.encode(), protocol.metadata) for protocol in request.protocols),
        request.session_timeout_ms,
        request.rebalance_timeout_ms if request.rebalance_timeout_ms >= 0 else max(0, request.session_timeout_ms),
        optional_bytes(request.group_instance_id),
        require_member_id=call.version >= 4,
        can_skip_assignment=call.version >= 9,
        min_session_ms=call.broker.settings.min_session_timeout_ms,
    )
    if len(message.member) > MAX_MEMBER_ID:  # such an id came from a Kafka broker, before a migration to FlyQ
        raise UnknownMember
    try:
        joined = await run_service(call, message, k.JoinGroupResponse)
    except FlyqError as error:
        if not isinstance(error, MemberIdRequired) and not is_waiting(error):  # these are normal steps of a join
            call.error_code = error.code
        member_id = text(error.details.get("member", message.member))
        return t.JoinGroupResponse(error_code=kafka_code(error, _JOIN_ERRORS), member_id=member_id)
    return t.JoinGroupResponse(
        generation_id=joined.generation.number,
        protocol_type=text(joined.generation.protocol_type),
        protocol_name=text(joined.generation.protocol),
        leader=text(joined.generation.leader),
        skip_assignment=joined.skip_assignment,
        member_id=text(joined.member),
        members=[t.JoinedMember(text(m), optional_text(instance), data) for m, instance, data in joined.members],
    )


async def sync_group(call: Call, request: t.SyncGroupRequest) -> t.SyncGroupResponse:
    message = k.SyncGroupRequest(
        group_id(request.group_id),
        request.member_id.encode(),
        request.generation_id,
        optional_bytes(request.group_instance_id),
        [(item.member_id.encode(), item.assignment) for item in request.assignments],
        optional_bytes(request.protocol_type),
        optional_bytes(request.protocol_name),
    )
    synced = await run_service(call, message, k.SyncGroupResponse)
    return t.SyncGroupResponse(
        protocol_type=text(synced.generation.protocol_type),
        protocol_name=text(synced.generation.protocol),
        assignment=synced.assignment,
    )


def heartbeat(call: Call, reader: Reader) -> Result:
    """Heartbeats are frequent, so the messages are read and written directly, and no task is needed."""
    group, (generation,), member = reader.name(), reader.unpack(INT32), reader.name()
    instance = optional_bytes(reader.string()) if call.version >= 3 else None
    reader.tags()
    request = k.ClassicHeartbeatRequest(group_id(group), member.encode(), generation, instance)
    # Only the group id has a limit, which `group_id` has checked.
    return when_replied(call, call.execute(request), _heartbeat_response)


def _heartbeat_response(call: Call, _: object) -> Body:
    """Encode a success. Every field is zero: the throttle time, the error code and the number of tags."""
    return [bytes(4 * (call.version >= 1) + 2 + call.flexible)]


async def leave_group(call: Call, request: t.LeaveGroupRequest) -> t.LeaveGroupResponse:
    members = request.members if call.version >= 3 else [t.LeavingMember(request.member_id)]
    # A member that leaves sends only its own id. Any other request is taken to be an administrator's, and is audited.
    kind = k.LeaveGroupRequest if len(members) == 1 and members[0].member_id else k.EvictMembersRequest
    ids = [(member.member_id.encode(), optional_bytes(member.group_instance_id)) for member in members]
    reason = next((member.reason for member in members if member.reason), "")
    response = await run_service(call, kind(group_id(request.group_id), ids, reason), k.LeaveGroupResponse)
    results = [
        t.LeaveResult(member.member_id, member.group_instance_id, kafka_code(result.error, GROUP_ERRORS))
        for member, result in zip(members, response.members, strict=True)
    ]
    return t.LeaveGroupResponse(error_code=results[0].error_code if call.version < 3 else 0, members=results)


async def consumer_heartbeat(call: Call, request: t.ConsumerGroupHeartbeatRequest) -> t.ConsumerGroupHeartbeatResponse:
    return await _member_heartbeat(call, _consumer_request(call, request))


async def share_heartbeat(call: Call, request: ShareGroupHeartbeatRequest) -> t.ConsumerGroupHeartbeatResponse:
    epoch, names = request.member_epoch, request.subscribed_topic_names
    if epoch < LEAVE:
        raise InvalidRequest(f"a member of a share group cannot have epoch {epoch}")
    if epoch == JOIN and not names:
        raise InvalidRequest("a joining member must subscribe to a topic")
    message = KafkaShareHeartbeatRequest(
        group_id(request.group_id), request.member_id.encode(), epoch, topics=None if names is None else list(names)
    )
    return await _member_heartbeat(call, message)


async def _member_heartbeat(call: Call, message: k.ConsumerHeartbeatRequest) -> t.ConsumerGroupHeartbeatResponse:
    try:
        result = await run_service(call, message, GroupHeartbeatResponse)
    except NotAuthorized as error:
        if error.details.get("kind") != ResourceKind.TOPIC:
            raise
        return t.ConsumerGroupHeartbeatResponse(error_code=Code.TOPIC_AUTHORIZATION_FAILED, error_message=error.message)
    if result.error:
        refusal = error_from_code(result.error, result.message, result.details)
        if not is_waiting(refusal):
            raise refusal
        # The metrics count only raised errors, and waiting is a normal step of a join.
        code = kafka_code(refusal, _JOIN_ERRORS)
        return t.ConsumerGroupHeartbeatResponse(error_code=code, error_message=refusal.message)
    topics = [t.TopicPartitions(call.broker.topic_uuid(key), ids) for key, ids in by_topic(result.assigned).items()]
    return t.ConsumerGroupHeartbeatResponse(
        member_id=text(message.member),
        member_epoch=result.epoch,
        heartbeat_interval_ms=result.heartbeat_ms,
        assignment=t.Assignment(topics) if result.epoch > 0 else None,
    )


def _consumer_request(call: Call, request: t.ConsumerGroupHeartbeatRequest) -> k.ConsumerHeartbeatRequest:
    names, pattern, member_id = request.subscribed_topic_names, request.subscribed_topic_regex, request.member_id
    if request.member_epoch == JOIN:
        if request.rebalance_timeout_ms < 0 or request.topic_partitions or (names is None and pattern is None):
            raise InvalidRequest("a joining member must send its rebalance timeout and subscription, and own nothing")
        if not member_id and call.version == 0:
            member_id = str(uuid4())
    owned = [
        (topic_id, partition)
        for topic in request.topic_partitions or ()
        if (topic_id := call.broker.id_of_uuid(topic.topic_id)) is not None
        for partition in topic.partitions
    ]
    return k.ConsumerHeartbeatRequest(
        group_id(request.group_id),
        member_id.encode(),
        request.member_epoch,
        None if request.topic_partitions is None else owned,
        None if names is None else list(names),
        None if pattern is None else pattern.encode(),
        max(0, request.rebalance_timeout_ms),
        optional_bytes(request.instance_id),
        # FlyQ's "sticky" assignor takes the place of Kafka's "uniform" assignor.
        "sticky" if request.server_assignor == "uniform" else request.server_assignor or "",
    )


APIS = (
    api(10, "FindCoordinator", (0, 6), 3, t.FindCoordinatorRequest, t.FindCoordinatorResponse, find_coordinator),
    api(11, "JoinGroup", (0, 9), 6, t.JoinGroupRequest, t.JoinGroupResponse, join_group,
        throttled=False, errors=_JOIN_ERRORS),
    Api(12, "Heartbeat", (0, 4), 4, t.HeartbeatRequest, t.HeartbeatResponse, heartbeat,
        throttled=False, errors=GROUP_ERRORS),
    api(13, "LeaveGroup", (0, 5), 4, t.LeaveGroupRequest, t.LeaveGroupResponse, leave_group,
        throttled=False, errors=GROUP_ERRORS),
    api(14, "SyncGroup", (0, 5), 4, t.SyncGroupRequest, t.SyncGroupResponse, sync_group,
        throttled=False, errors=GROUP_ERRORS),
    api(68, "ConsumerGroupHeartbeat", (0, 1), 0, t.ConsumerGroupHeartbeatRequest, t.ConsumerGroupHeartbeatResponse,
        consumer_heartbeat, throttled=False, errors=_JOIN_ERRORS),
    api(76, "ShareGroupHeartbeat", (1, 1), 0, ShareGroupHeartbeatRequest, t.ConsumerGroupHeartbeatResponse,
        share_heartbeat, throttled=False, errors=_JOIN_ERRORS),
)  # fmt: skip
