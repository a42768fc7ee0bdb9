"""The Kafka requests that an import can send, and the errors that Kafka's codes stand for.

None of these requests changes anything. FindCoordinator is left out because it can create `__consumer_offsets`.
"""

from __future__ import annotations

from typing import Generic, NamedTuple, TypeVar

from flyq.kafka.codec import Message
from flyq.kafka.errors import Code
from flyq.kafka.tables import (
    acls,
    cluster,
    configs,
    fetch,
    group_admin,
    group_offsets,
    handshake,
    list_offsets,
    metadata,
    quotas,
    share_groups,
    users,
)
from flyq.model.errors import FlyqError, InvalidRequest, NotAuthorized, NotAvailable

R = TypeVar("R", bound=Message)


class Api(NamedTuple, Generic[R]):
    """An API, with the versions that the import can use, lowest first. Kafka 2.8 has all but share groups."""

    key: int
    versions: tuple[int, ...]
    response: type[R]
    flexible: bool = False


FETCH = Api(1, (11,), fetch.FetchResponse)
LIST_OFFSETS = Api(2, (5,), list_offsets.ListOffsetsResponse)
METADATA = Api(3, (10,), metadata.MetadataResponse, True)
OFFSET_FETCH = Api(9, (7,), group_offsets.OffsetFetchResponse, True)
LIST_GROUPS = Api(16, (4,), group_admin.ListGroupsResponse, True)
SASL_HANDSHAKE = Api(17, (1,), handshake.SaslHandshakeResponse)
API_VERSIONS = Api(18, (0,), handshake.ApiVersionsResponse)
EPOCH_ENDS = Api(23, (3,), list_offsets.OffsetForLeaderEpochResponse)
DESCRIBE_ACLS = Api(29, (1,), acls.DescribeAclsResponse)
DESCRIBE_CONFIGS = Api(32, (2,), configs.DescribeConfigsResponse)
DESCRIBE_LOG_DIRS = Api(35, (1,), cluster.DescribeLogDirsResponse)
SASL_AUTHENTICATE = Api(36, (1,), handshake.SaslAuthenticateResponse)
DESCRIBE_QUOTAS = Api(48, (0,), quotas.DescribeClientQuotasResponse)
DESCRIBE_USERS = Api(50, (0,), users.DescribeCredentialsResponse, True)
SHARE_OFFSETS = Api(90, (0, 1), share_groups.DescribeShareGroupOffsetsResponse, True)

_TEMPORARY = {
    Code.UNKNOWN_TOPIC_OR_PARTITION,  # also from a broker that has just started
    Code.LEADER_NOT_AVAILABLE,
    Code.NOT_LEADER_OR_FOLLOWER,
    Code.REQUEST_TIMED_OUT,
    Code.BROKER_NOT_AVAILABLE,
    Code.REPLICA_NOT_AVAILABLE,
    Code.COORDINATOR_LOAD_IN_PROGRESS,
    Code.COORDINATOR_NOT_AVAILABLE,
    Code.NOT_COORDINATOR,
    Code.KAFKA_STORAGE_ERROR,
    Code.FENCED_LEADER_EPOCH,
    Code.UNKNOWN_LEADER_EPOCH,
    Code.OFFSET_NOT_AVAILABLE,
    Code.OFFSET_OUT_OF_RANGE,  # the next attempt looks up the log's bounds again
}
_DENIED = {Code.TOPIC_AUTHORIZATION_FAILED, Code.GROUP_AUTHORIZATION_FAILED, Code.CLUSTER_AUTHORIZATION_FAILED}
_NAMES = {code.value: code.name for code in Code}


def kafka_error(code: int, action: str) -> FlyqError:
    """Return the error for a code other than 0. It is retriable if the condition can pass."""
    kind = NotAvailable if code in _TEMPORARY else NotAuthorized if code in _DENIED else InvalidRequest
    return kind(f"cannot {action} in Kafka: {_NAMES.get(code, f'error {code}')}", {"kafka_code": code})


def check(code: int, action: str) -> None:
    if code:
        raise kafka_error(code, action)


def named(name: object, error: FlyqError) -> FlyqError:
    """Return the error with a partition, topic or group at the start of its message."""
    return type(error)(f"{name}: {error.message.removeprefix(f'{name}: ')}", error.details)
