"""InitProducerId, AddPartitionsToTxn, AddOffsetsToTxn, TxnOffsetCommit and EndTxn.

The API version selects the transaction protocol: version 5 of TxnOffsetCommit and EndTxn follows KIP-890.
"""

from __future__ import annotations

from collections.abc import Collection

from flyq.kafka.api import api
from flyq.kafka.errors import Code
from flyq.kafka.handlers.group_common import by_topic, group_id, optional_bytes
from flyq.kafka.handlers.group_offsets import commit_results, named_offsets
from flyq.kafka.handlers.transaction_common import may_use, transaction_code, transactional_id
from flyq.kafka.handlers.transaction_retries import retries_by_itself, run_with_retries
from flyq.kafka.services import run_service
from flyq.kafka.session import Call
from flyq.kafka.tables import transactions as t
from flyq.kafka.tables.produce import InitProducerIdRequest, InitProducerIdResponse
from flyq.model import errors as e
from flyq.model.limits import MAX_MEMBER_ID, MAX_PARTITIONS_PER_REQUEST
from flyq.model.messages import producer as p
from flyq.model.messages import transaction as m
from flyq.model.messages.core import PartitionRef
from flyq.model.messages.kafka_group import NamedOffsetsResponse
from flyq.model.security import Operation, ResourceKind

_Partition = tuple[str, int]
_COMMIT_CODES = {
    Code.STALE_MEMBER_EPOCH: Code.ILLEGAL_GENERATION,
    Code.FENCED_MEMBER_EPOCH: Code.ILLEGAL_GENERATION,
    Code.GROUP_ID_NOT_FOUND: Code.ILLEGAL_GENERATION,
    Code.GROUP_MAX_SIZE_REACHED: Code.INVALID_COMMIT_OFFSET_SIZE,
}
"""Error codes that TxnOffsetCommit replaces. Producers treat KIP-848's codes as fatal, whereas after
ILLEGAL_GENERATION they only abort the transaction."""


async def init_producer_id(call: Call, request: InitProducerIdRequest) -> InitProducerIdResponse:
    if request.transactional_id == "" or (request.producer_id == -1) != (request.producer_epoch == -1):
        return InitProducerIdResponse(0, Code.INVALID_REQUEST)
    if request.transactional_id is None:
        return await _init_idempotent_producer(call)
    try:
        message = m.InitTransactionsRequest(
            transactional_id(request.transactional_id),
            request.transaction_timeout_ms,
            request.producer_id,
            request.producer_epoch,
        )
        issued = await run_service(call, message, m.TransactionResponse)
    except e.FlyqError as error:
        if "unmarked" in error.details:
            return InitProducerIdResponse(0, Code.CONCURRENT_TRANSACTIONS)
        return InitProducerIdResponse(0, transaction_code(call, error, knows_producer_fenced=call.version >= 4))
    return InitProducerIdResponse(0, 0, issued.producer_id, issued.producer_epoch)


async def _init_idempotent_producer(call: Call) -> InitProducerIdResponse:
    """Issue a new producer id. As in Kafka, the client's current id is ignored."""
    try:
        issued = await run_service(call, p.InitProducerIdRequest(), p.InitProducerIdResponse)
    except e.FlyqError as error:
        if error.retriable or isinstance(error, e.OutcomeUnknown | e.QuotaExceeded):
            return InitProducerIdResponse(0, Code.COORDINATOR_LOAD_IN_PROGRESS)
        raise
    return InitProducerIdResponse(0, 0, issued.producer_id, issued.producer_epoch)


async def add_partitions(call: Call, request: t.AddPartitionsToTxnRequest) -> t.AddPartitionsToTxnResponse:
    """Add partitions. If some are unknown or not authorized, the others get OPERATION_NOT_ATTEMPTED."""
    wanted = dict.fromkeys((topic.name, number) for topic in request.v3_and_below_topics for number in topic.partitions)
    code = await _add(call, request, wanted)
    at_fault = {}
    if code in (Code.TOPIC_AUTHORIZATION_FAILED, Code.UNKNOWN_TOPIC_OR_PARTITION):
        at_fault = {partition: found for partition in wanted if (found := _partition_code(call, *partition))}
    default = Code.OPERATION_NOT_ATTEMPTED if at_fault else code
    results = ((key[0], t.AddedPartitionResult(key[1], at_fault.get(key, default))) for key in wanted)
    return t.AddPartitionsToTxnResponse(0, [t.AddedTopicResult(*item) for item in by_topic(results).items()])


async def _add(call: Call, request: t.AddPartitionsToTxnRequest, wanted: Collection[_Partition]) -> Code:
    name, found = request.v3_and_below_transactional_id, [_find(call, *partition) for partition in wanted]
    partitions = [partition for partition in found if partition is not None]
    try:
        producer = transactional_id(name), request.v3_and_below_producer_id, request.v3_and_below_producer_epoch
        if len(partitions) < len(wanted) and may_use(call, name):
            return Code.UNKNOWN_TOPIC_OR_PARTITION
        for start in range(0, len(partitions) or 1, MAX_PARTITIONS_PER_REQUEST):
            chunk = partitions[start : start + MAX_PARTITIONS_PER_REQUEST]
            await run_service(call, m.AddPartitionsToTransactionRequest(*producer, chunk), m.TransactionResponse)
            call.broker.served_ids.add(producer[0], call.peer.seen_index)
    except e.FlyqError as error:
        if isinstance(error, e.TransactionNotReady):
            return Code.CONCURRENT_TRANSACTIONS  # clients retry this code sooner than others
        return transaction_code(call, error, knows_producer_fenced=call.version >= 2)
    return Code.NONE


def _find(call: Call, name: str, number: int) -> PartitionRef | None:
    topic = call.broker.image.topic(name)
    return PartitionRef(topic.topic_id, number) if topic and 0 <= number < len(topic.partitions) else None


def _partition_code(call: Call, name: str, number: int) -> Code:
    is_internal = call.broker.image.topic(name) is None and call.broker.topic_id(name) is not None
    if is_internal or not call.allows(Operation.WRITE, ResourceKind.TOPIC, name):
        return Code.TOPIC_AUTHORIZATION_FAILED
    return Code.NONE if _find(call, name, number) else Code.UNKNOWN_TOPIC_OR_PARTITION


def _producer(request: t.AddOffsetsToTxnRequest | t.TxnOffsetCommitRequest | t.EndTxnRequest) -> tuple[bytes, int, int]:
    return transactional_id(request.transactional_id), request.producer_id, request.producer_epoch


async def add_offsets(call: Call, request: t.AddOffsetsToTxnRequest) -> t.AddOffsetsToTxnResponse:
    try:
        message = m.AddGroupToTransactionRequest(*_producer(request), group_id(request.group_id))
        await run_with_retries(call, message, m.TransactionResponse)
    except e.FlyqError as error:
        return t.AddOffsetsToTxnResponse(0, transaction_code(call, error, knows_producer_fenced=call.version >= 2))
    return t.AddOffsetsToTxnResponse()


async def commit_offsets(call: Call, request: t.TxnOffsetCommitRequest) -> t.TxnOffsetCommitResponse:
    offsets = named_offsets(request.topics)
    try:
        message = m.TransactionOffsetsRequest(
            *_producer(request),
            group_id(request.group_id),
            offsets,
            # Truncate an overlong id, so that the error is an unknown member and not an invalid request.
            request.member_id.encode()[:MAX_MEMBER_ID],
            request.generation_id,
            optional_bytes(request.group_instance_id),
            version_2=call.version >= 5,
        )
        results = commit_results((await run_with_retries(call, message, NamedOffsetsResponse)).partitions)
    except e.FlyqError as error:
        code = transaction_code(call, error)
        if code is Code.INVALID_TXN_STATE and call.version >= 4:
            code = Code.TRANSACTION_ABORTABLE
        results = commit_results(offsets, code)
    for partition in (partition for topic in results for partition in topic.partitions):
        partition.error_code = _COMMIT_CODES.get(Code(partition.error_code), partition.error_code)
    return t.TxnOffsetCommitResponse(0, results)


async def end_transaction(call: Call, request: t.EndTxnRequest) -> t.EndTxnResponse:
    if retries_by_itself(call):
        # T1: although its offsets have arrived, a retry of them may still be in flight, which an abort must fence.
        call.peer.announced_index = None
    try:
        message = m.EndTransactionRequest(*_producer(request), request.committed, version_2=call.version >= 5)
        ended = await run_with_retries(call, message, m.TransactionResponse)
    except e.FlyqError as error:
        return t.EndTxnResponse(0, transaction_code(call, error, knows_producer_fenced=call.version >= 2))
    return t.EndTxnResponse(0, 0, ended.producer_id, ended.producer_epoch)


APIS = (
    api(22, "InitProducerId", (0, 5), 2, InitProducerIdRequest, InitProducerIdResponse, init_producer_id,
        errors={e.NotAuthorized: Code.CLUSTER_AUTHORIZATION_FAILED}),
    api(24, "AddPartitionsToTxn", (0, 3), 3, t.AddPartitionsToTxnRequest, t.AddPartitionsToTxnResponse, add_partitions),
    api(25, "AddOffsetsToTxn", (0, 4), 3, t.AddOffsetsToTxnRequest, t.AddOffsetsToTxnResponse, add_offsets),
    api(26, "EndTxn", (0, 5), 3, t.EndTxnRequest, t.EndTxnResponse, end_transaction),
    api(28, "TxnOffsetCommit", (0, 5), 3, t.TxnOffsetCommitRequest, t.TxnOffsetCommitResponse, commit_offsets),
)  # fmt: skip
