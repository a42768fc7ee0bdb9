"""Error codes and identifiers that the transaction APIs share."""

from __future__ import annotations

from flyq.kafka.errors import Code, Overrides, kafka_code
from flyq.kafka.handlers.group_common import GROUP_ERRORS
from flyq.kafka.session import Call
from flyq.model import errors as e
from flyq.model.limits import MAX_TRANSACTIONAL_ID
from flyq.model.security import Operation, ResourceKind, resource_name

RETRY = Code.COORDINATOR_LOAD_IN_PROGRESS
"""The code for temporary failures. Every client retries it in every transaction API, and keeps its connection. The
connection matters because the broker detects delayed duplicates by what each connection has seen (T1)."""
_ERRORS: Overrides = {
    **{kind: RETRY if code is Code.COORDINATOR_NOT_AVAILABLE else code for kind, code in GROUP_ERRORS.items()},
    e.QuotaExceeded: RETRY,
    e.FencedProducer: Code.PRODUCER_FENCED,
}
_DENIALS: dict[object, Code] = {
    ResourceKind.TOPIC: Code.TOPIC_AUTHORIZATION_FAILED,
    ResourceKind.GROUP: Code.GROUP_AUTHORIZATION_FAILED,
    ResourceKind.CLUSTER: Code.CLUSTER_AUTHORIZATION_FAILED,
}


def transactional_id(name: str) -> bytes:
    """Return a transactional id as UTF-8 bytes. Raises `InvalidRequest` if it is empty or too long."""
    data = name.encode()
    if not 0 < len(data) <= MAX_TRANSACTIONAL_ID:
        raise e.InvalidRequest(f"a transactional id must have 1 to {MAX_TRANSACTIONAL_ID} bytes, not {len(data)}")
    return data


def may_use(call: Call, name: str) -> bool:
    """Return whether the client may write with a transactional id. Callers report a denial before other errors."""
    return call.allows(Operation.WRITE, ResourceKind.TRANSACTIONAL_ID, resource_name(name.encode()))


def transaction_code(call: Call, error: e.FlyqError, *, knows_producer_fenced: bool = False) -> Code:
    """Translate the error of a transaction request. Older API versions report fencing as INVALID_PRODUCER_EPOCH."""
    if isinstance(error, e.NotAuthorized):
        return _DENIALS.get(error.details.get("kind"), Code.TRANSACTIONAL_ID_AUTHORIZATION_FAILED)
    code = kafka_code(error, _ERRORS)
    if code is Code.PRODUCER_FENCED and not knows_producer_fenced:
        return Code.INVALID_PRODUCER_EPOCH
    if code is RETRY and call.broker.is_isolated():
        return Code.NOT_COORDINATOR  # otherwise the client would never look for another broker
    return code
