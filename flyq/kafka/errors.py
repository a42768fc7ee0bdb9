"""Kafka error codes, and the code that stands for each FlyQ error."""

from __future__ import annotations

from collections.abc import Mapping
from enum import IntEnum
from types import MappingProxyType
from typing import TypeAlias

from flyq.model import errors as e
from flyq.model.messages.core import Result


class Code(IntEnum):
    """Kafka's error codes. 46 (duplicate sequence) is left out on purpose: clients report it as a successful write."""

    UNKNOWN_SERVER_ERROR = -1
    NONE = 0
    OFFSET_OUT_OF_RANGE = 1
    CORRUPT_MESSAGE = 2
    UNKNOWN_TOPIC_OR_PARTITION = 3
    LEADER_NOT_AVAILABLE = 5
    NOT_LEADER_OR_FOLLOWER = 6
    REQUEST_TIMED_OUT = 7
    BROKER_NOT_AVAILABLE = 8
    REPLICA_NOT_AVAILABLE = 9
    MESSAGE_TOO_LARGE = 10
    OFFSET_METADATA_TOO_LARGE = 12
    COORDINATOR_LOAD_IN_PROGRESS = 14
    COORDINATOR_NOT_AVAILABLE = 15
    NOT_COORDINATOR = 16
    INVALID_TOPIC_EXCEPTION = 17
    NOT_ENOUGH_REPLICAS = 19
    INVALID_REQUIRED_ACKS = 21
    ILLEGAL_GENERATION = 22
    INCONSISTENT_GROUP_PROTOCOL = 23
    INVALID_GROUP_ID = 24
    UNKNOWN_MEMBER_ID = 25
    INVALID_SESSION_TIMEOUT = 26
    REBALANCE_IN_PROGRESS = 27
    INVALID_COMMIT_OFFSET_SIZE = 28
    TOPIC_AUTHORIZATION_FAILED = 29
    GROUP_AUTHORIZATION_FAILED = 30
    CLUSTER_AUTHORIZATION_FAILED = 31
    INVALID_TIMESTAMP = 32
    UNSUPPORTED_SASL_MECHANISM = 33
    ILLEGAL_SASL_STATE = 34
    UNSUPPORTED_VERSION = 35
    TOPIC_ALREADY_EXISTS = 36
    INVALID_PARTITIONS = 37
    INVALID_REPLICATION_FACTOR = 38
    INVALID_REPLICA_ASSIGNMENT = 39
    INVALID_CONFIG = 40
    INVALID_REQUEST = 42
    POLICY_VIOLATION = 44
    OUT_OF_ORDER_SEQUENCE_NUMBER = 45
    INVALID_PRODUCER_EPOCH = 47
    INVALID_TXN_STATE = 48
    INVALID_PRODUCER_ID_MAPPING = 49
    INVALID_TRANSACTION_TIMEOUT = 50
    CONCURRENT_TRANSACTIONS = 51
    TRANSACTIONAL_ID_AUTHORIZATION_FAILED = 53
    OPERATION_NOT_ATTEMPTED = 55
    KAFKA_STORAGE_ERROR = 56
    LOG_DIR_NOT_FOUND = 57
    SASL_AUTHENTICATION_FAILED = 58
    NON_EMPTY_GROUP = 68
    GROUP_ID_NOT_FOUND = 69
    FETCH_SESSION_ID_NOT_FOUND = 70
    INVALID_FETCH_SESSION_EPOCH = 71
    LISTENER_NOT_FOUND = 72
    FENCED_LEADER_EPOCH = 74
    UNKNOWN_LEADER_EPOCH = 75
    UNSUPPORTED_COMPRESSION_TYPE = 76
    OFFSET_NOT_AVAILABLE = 78
    MEMBER_ID_REQUIRED = 79
    PREFERRED_LEADER_NOT_AVAILABLE = 80
    GROUP_MAX_SIZE_REACHED = 81
    FENCED_INSTANCE_ID = 82
    ELIGIBLE_LEADERS_NOT_AVAILABLE = 83
    ELECTION_NOT_NEEDED = 84
    NO_REASSIGNMENT_IN_PROGRESS = 85
    GROUP_SUBSCRIBED_TO_TOPIC = 86
    INVALID_RECORD = 87
    UNSTABLE_OFFSET_COMMIT = 88
    PRODUCER_FENCED = 90
    RESOURCE_NOT_FOUND = 91
    DUPLICATE_RESOURCE = 92
    UNACCEPTABLE_CREDENTIAL = 93
    UNKNOWN_TOPIC_ID = 100
    TRANSACTIONAL_ID_NOT_FOUND = 105
    FETCH_SESSION_TOPIC_ID_ERROR = 106
    FENCED_MEMBER_EPOCH = 110
    UNRELEASED_INSTANCE_ID = 111
    UNSUPPORTED_ASSIGNOR = 112
    STALE_MEMBER_EPOCH = 113
    MISMATCHED_ENDPOINT_TYPE = 114
    UNSUPPORTED_ENDPOINT_TYPE = 115
    TRANSACTION_ABORTABLE = 120
    INVALID_RECORD_STATE = 121
    SHARE_SESSION_NOT_FOUND = 122
    INVALID_SHARE_SESSION_EPOCH = 123
    INVALID_REGULAR_EXPRESSION = 128
    SHARE_SESSION_LIMIT_REACHED = 133


Overrides: TypeAlias = Mapping[type[e.FlyqError], Code]
NO_OVERRIDES: Overrides = MappingProxyType({})

_CODES: Overrides = {
    e.InvalidRequest: Code.INVALID_REQUEST,
    e.FrameTooLarge: Code.INVALID_REQUEST,
    e.UnsupportedVersion: Code.UNSUPPORTED_VERSION,
    e.NotAuthorized: Code.TOPIC_AUTHORIZATION_FAILED,
    e.AuthenticationFailed: Code.SASL_AUTHENTICATION_FAILED,
    e.QuotaExceeded: Code.POLICY_VIOLATION,
    e.FetchSessionNotFound: Code.FETCH_SESSION_ID_NOT_FOUND,
    e.InvalidFetchSessionEpoch: Code.INVALID_FETCH_SESSION_EPOCH,
    e.OutcomeUnknown: Code.REQUEST_TIMED_OUT,
    e.BrokerShuttingDown: Code.NOT_LEADER_OR_FOLLOWER,
    e.CorruptBatch: Code.CORRUPT_MESSAGE,
    e.CorruptLog: Code.CORRUPT_MESSAGE,
    e.UnsupportedCodec: Code.UNSUPPORTED_COMPRESSION_TYPE,
    e.RecordTooLarge: Code.MESSAGE_TOO_LARGE,
    e.InvalidRecord: Code.INVALID_RECORD,
    e.InvalidBatch: Code.INVALID_RECORD,
    e.RejectedByValidator: Code.INVALID_RECORD,
    e.KeyRequired: Code.INVALID_RECORD,
    e.OffsetOutOfRange: Code.OFFSET_OUT_OF_RANGE,
    e.LogTruncated: Code.OFFSET_OUT_OF_RANGE,
    e.StorageFull: Code.KAFKA_STORAGE_ERROR,
    e.StorageFailed: Code.KAFKA_STORAGE_ERROR,
    e.PartitionOffline: Code.KAFKA_STORAGE_ERROR,
    e.PartitionOverloaded: Code.NOT_ENOUGH_REPLICAS,
    e.NotEnoughReplicas: Code.NOT_ENOUGH_REPLICAS,
    e.TooManyProducers: Code.NOT_ENOUGH_REPLICAS,
    e.LogClosed: Code.NOT_LEADER_OR_FOLLOWER,
    e.NotLeader: Code.NOT_LEADER_OR_FOLLOWER,
    e.NotReady: Code.NOT_LEADER_OR_FOLLOWER,
    e.LeaseExpired: Code.NOT_LEADER_OR_FOLLOWER,
    e.FencedLeaderEpoch: Code.FENCED_LEADER_EPOCH,
    e.UnknownTopic: Code.UNKNOWN_TOPIC_OR_PARTITION,
    e.UnknownTopicId: Code.UNKNOWN_TOPIC_OR_PARTITION,
    e.UnknownPartition: Code.UNKNOWN_TOPIC_OR_PARTITION,
    e.TopicExists: Code.TOPIC_ALREADY_EXISTS,
    e.InvalidName: Code.INVALID_TOPIC_EXCEPTION,
    e.InternalTopic: Code.INVALID_TOPIC_EXCEPTION,
    e.InvalidConfig: Code.INVALID_CONFIG,
    e.InvalidPartitions: Code.INVALID_PARTITIONS,
    e.InvalidReplicationFactor: Code.INVALID_REPLICATION_FACTOR,
    e.NotEnoughBrokers: Code.INVALID_REPLICATION_FACTOR,
    e.UnknownBroker: Code.BROKER_NOT_AVAILABLE,
    e.FencedProducer: Code.INVALID_PRODUCER_EPOCH,
    e.OutOfOrderSequence: Code.OUT_OF_ORDER_SEQUENCE_NUMBER,
    e.DuplicateSequence: Code.OUT_OF_ORDER_SEQUENCE_NUMBER,
    e.UnknownProducer: Code.OUT_OF_ORDER_SEQUENCE_NUMBER,
    e.NotCoordinator: Code.NOT_COORDINATOR,
    e.UnknownMember: Code.UNKNOWN_MEMBER_ID,
    e.FencedMember: Code.FENCED_MEMBER_EPOCH,
    e.StaleMemberEpoch: Code.STALE_MEMBER_EPOCH,
    e.GroupHasMembers: Code.NON_EMPTY_GROUP,
    e.UnreleasedInstance: Code.UNRELEASED_INSTANCE_ID,
    e.GroupFull: Code.GROUP_MAX_SIZE_REACHED,
    e.UnknownGroup: Code.GROUP_ID_NOT_FOUND,
    e.WrongGroupType: Code.GROUP_ID_NOT_FOUND,
    e.InvalidRecordState: Code.INVALID_RECORD_STATE,
    e.ShareSessionNotFound: Code.SHARE_SESSION_NOT_FOUND,
    e.UnknownUser: Code.RESOURCE_NOT_FOUND,
    e.InvalidTransactionState: Code.INVALID_TXN_STATE,
    e.TransactionAborted: Code.INVALID_TXN_STATE,
    e.UnknownTransactionalId: Code.INVALID_PRODUCER_ID_MAPPING,
    e.InvalidTransactionTimeout: Code.INVALID_TRANSACTION_TIMEOUT,
    e.TransactionLimitReached: Code.POLICY_VIOLATION,
}
_CLASSES = e.error_table()


class Refusal(Exception):
    """A failure that a handler finds itself, and that therefore already has Kafka's code and message."""

    def __init__(self, code: Code, message: str | None = None) -> None:
        super().__init__(code, message)
        self.code = code
        self.message = message


def kafka_code(error: e.FlyqError | int, overrides: Overrides = NO_OVERRIDES) -> Code:
    """Translate a FlyQ error or error code. A retriable error that has no Kafka code becomes REQUEST_TIMED_OUT."""
    if not error:
        return Code.NONE
    kind = _CLASSES.get(error, e.FlyqError) if isinstance(error, int) else type(error)
    fallback = Code.REQUEST_TIMED_OUT if kind.retriable else Code.UNKNOWN_SERVER_ERROR
    return overrides.get(kind, _CODES.get(kind, fallback))


def partition_code(result: Result, overrides: Overrides) -> Code:
    """Translate the error in a partition's result."""
    # `NotReady` with a `leader_epoch` detail means that the client's leader epoch is newer than the broker's.
    if result.error == e.NotReady.code and "leader_epoch" in (result.details or ()):
        return Code.UNKNOWN_LEADER_EPOCH
    return kafka_code(result.error, overrides)
