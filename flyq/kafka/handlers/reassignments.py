"""AlterPartitionReassignments and ListPartitionReassignments."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from flyq.kafka.api import api
from flyq.kafka.errors import Code, Overrides, kafka_code
from flyq.kafka.services import run_service
from flyq.kafka.session import Call
from flyq.kafka.tables import reassignments as t
from flyq.model import errors as e
from flyq.model.ids import PartitionId
from flyq.model.messages import reassignment as r

_TIMEOUT_RANGE_MS = (1_000, 300_000)
_ERRORS: Overrides = {e.NotAuthorized: Code.CLUSTER_AUTHORIZATION_FAILED}
_INVALID_ASSIGNMENT_ERRORS = (e.InvalidRequest, e.InvalidReplicationFactor, e.MetadataConflict)
_PARTITION_ERRORS: Overrides = {**_ERRORS, **dict.fromkeys(_INVALID_ASSIGNMENT_ERRORS, Code.INVALID_REPLICA_ASSIGNMENT)}


def _timeout_ms(requested: int) -> int:
    return min(max(requested, _TIMEOUT_RANGE_MS[0]), _TIMEOUT_RANGE_MS[1])


async def alter(call: Call, request: t.AlterPartitionReassignmentsRequest) -> t.AlterPartitionReassignmentsResponse:
    timeout_ms, may_resize = _timeout_ms(request.timeout_ms), request.allow_replication_factor_change
    deadline = asyncio.get_running_loop().time() + timeout_ms / 1000
    # An empty, validate-only request checks the client's permission and refreshes the metadata that is read below.
    await run_service(call, r.AlterReassignmentsRequest([], None, timeout_ms, True), r.AlterReassignmentsResponse)
    responses, entries = [], []
    for topic in request.topics:
        topic_id = call.broker.topic_id(topic.name) or 0
        results = [t.PartitionResult(wanted.partition_index) for wanted in topic.partitions]
        responses.append(t.TopicResult(topic.name, results))
        for wanted, result in zip(topic.partitions, results, strict=True):
            state = call.broker.image.partition(PartitionId(topic_id, wanted.partition_index))
            replicas = None if wanted.replicas is None else list(wanted.replicas)
            if state is None:
                _fail(result, Code.UNKNOWN_TOPIC_OR_PARTITION, "the partition does not exist, or is internal")
            elif replicas is not None and not may_resize and len(replicas) != len(state.target):
                text = f"the replication factor would change from {len(state.target)} to {len(replicas)}"
                _fail(result, Code.INVALID_REPLICATION_FACTOR, text)
            else:
                entries.append((r.ReplicaTarget(*state.id, replicas), result))
    if entries:
        await _apply(call, entries, deadline)
    return t.AlterPartitionReassignmentsResponse(allow_replication_factor_change=may_resize, responses=responses)


async def _apply(call: Call, entries: Sequence[tuple[r.ReplicaTarget, t.PartitionResult]], deadline: float) -> None:
    """Apply reassignments, with a result for each.

    The broker applies a whole list or none of it, so a rejected list is retried in halves to find the invalid entries.
    """
    left_ms = int((deadline - asyncio.get_running_loop().time()) * 1000)
    try:
        if left_ms <= 0:
            raise e.RequestTimedOut("the timeout expired before this partition was processed")
        message = r.AlterReassignmentsRequest([target for target, _ in entries], None, left_ms)
        response = await run_service(call, message, r.AlterReassignmentsResponse)
    except e.FlyqError as error:
        if len(entries) > 1 and isinstance(error, (*_INVALID_ASSIGNMENT_ERRORS, e.UnknownTopicId)):
            await _apply(call, entries[: len(entries) // 2], deadline)
            await _apply(call, entries[len(entries) // 2 :], deadline)
            return
        for _, result in entries:
            _fail(result, kafka_code(error, _PARTITION_ERRORS), error.message)
        await asyncio.sleep(0)  # a rejected request may never yield to the event loop, and there can be thousands
        return
    for (target, result), changed in zip(entries, response.changed, strict=True):
        if target.replicas is None and not changed:
            _fail(result, Code.NO_REASSIGNMENT_IN_PROGRESS, "the partition is not being reassigned")


def _fail(result: t.PartitionResult, code: Code, message: str) -> None:
    result.error_code, result.error_message = code, message


async def ongoing(call: Call, request: t.ListPartitionReassignmentsRequest) -> t.ListPartitionReassignmentsResponse:
    wanted = {(topic.name, number) for topic in request.topics or () for number in topic.partition_indexes}
    message = r.ListReassignmentsRequest(timeout_ms=_timeout_ms(request.timeout_ms))
    topics: dict[str, list[t.OngoingPartition]] = {}
    while True:
        page = await run_service(call, message, r.ListReassignmentsResponse)
        for assignment in page.partitions:
            if request.topics is None or (assignment.topic, assignment.partition) in wanted:
                adding = [broker for broker in assignment.target if broker not in assignment.original]
                removing = [broker for broker in assignment.original if broker not in assignment.target]
                partition = t.OngoingPartition(assignment.partition, assignment.target + removing, adding, removing)
                topics.setdefault(assignment.topic, []).append(partition)
        if page.next_page is None:
            return t.ListPartitionReassignmentsResponse(topics=[t.OngoingTopic(*item) for item in topics.items()])
        message.after = page.next_page


APIS = (
    api(
        45, "AlterPartitionReassignments", (0, 1), 0,
        t.AlterPartitionReassignmentsRequest, t.AlterPartitionReassignmentsResponse, alter, errors=_ERRORS,
    ),
    api(
        46, "ListPartitionReassignments", (0, 0), 0,
        t.ListPartitionReassignmentsRequest, t.ListPartitionReassignmentsResponse, ongoing, errors=_ERRORS,
    ),
)  # fmt: skip
