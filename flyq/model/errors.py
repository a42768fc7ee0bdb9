"""Error classes, each with a stable code, a retriable flag and a default message (its docstring).

Codes never change; `tests/formats/error_codes.json` records them.
"""

from __future__ import annotations

from typing import Any, ClassVar

from flyq.model.masking import mask

OK_CODE = 0
"""The code of success on the wire; no class has it."""
METADATA_BEHIND = "metadata_behind"
"""The detail of a `NotReady` whose broker is running, but cannot tell whether a topic exists."""

_BY_CODE: dict[int, type[FlyqError]] = {}


class FlyqError(Exception):
    """Base class of all FlyQ errors.

    Attributes:
        code: The stable error code.
        retriable: Whether the same request may succeed later.
        message: The cause, with any secret masked. The default is `sentence`, the first paragraph of the class's
            docstring.
        details: Small CBOR-encodable values that are sent with the error.
    """

    code: ClassVar[int] = 1
    retriable: ClassVar[bool] = False
    sentence: ClassVar[str] = "The broker encountered an unexpected error; see its log."

    def __init__(self, message: str = "", details: dict[str, Any] | None = None) -> None:
        if isinstance(message, str):  # applications also pass exceptions
            message = mask(message)
        super().__init__(message or self.sentence)
        self.message = message or self.sentence
        self.details: dict[str, Any] = details or {}

    def __init_subclass__(cls, *, code: int | None = None, retriable: bool | None = None) -> None:
        super().__init_subclass__()
        if retriable is not None:
            cls.retriable = retriable
        if code is None:
            return  # a base class, which is never raised directly
        if code in _BY_CODE:
            raise TypeError(f"error code {code} belongs to {_BY_CODE[code].__name__} and to {cls.__name__}")
        cls.code = code
        cls.sentence = " ".join((cls.__doc__ or cls.__name__).split("\n\n")[0].split())
        _BY_CODE[code] = cls


def error_from_code(code: int, message: str, details: dict[str, Any] | None = None) -> FlyqError:
    """The exception for a code that came over the wire; an unknown code gives a plain `FlyqError`."""
    cls = _BY_CODE.get(code)
    if cls is None:
        return FlyqError(message or f"unknown error code {code}", details)
    return cls(message, details)


def error_name(code: int) -> str:
    """Return the name of the class that has an error code."""
    return _BY_CODE.get(code, FlyqError).__name__


def may_be_written(error: FlyqError) -> bool:
    """Return whether the records of a produce request that failed with `error` may be in the log (P5).

    A plain `FlyqError` counts too, because it is an internal error or has a code that this version does not know.
    """
    return (
        isinstance(error, (ConnectionLost, RequestTimedOut, OutcomeUnknown, LogClosed))
        or type(error) is FlyqError
        or error.details.get("outcome") == "unknown"
    )


def error_table() -> dict[int, type[FlyqError]]:
    """Return the error classes by code, for documentation and tests."""
    return dict(_BY_CODE)


# -- base classes -----------------------------------------------------------------------------------------


class ProtocolError(FlyqError):
    """Base class of protocol, authentication and request errors."""


class DeserializeError(FlyqError):
    """Base class of errors for invalid or corrupt records and encodings."""


class EngineError(FlyqError):
    """Base class of storage errors."""


class MetadataError(FlyqError):
    """Base class of errors caused by the state of a topic, group, user or the cluster."""


class ClientError(FlyqError):
    """Base class of errors that originate in the client."""


# -- protocol: 10-29 --------------------------------------------------------------------------------------


class MalformedFrame(ProtocolError, code=10):
    """A frame has an invalid magic number, checksum or length; the connection is closed."""


class FrameTooLarge(ProtocolError, code=11):
    """A frame exceeds the size limit; send smaller requests."""


class UnsupportedVersion(ProtocolError, code=12):
    """The peer does not support this API version; api_versions returns the supported range."""


class UnknownApi(ProtocolError, code=13):
    """The peer does not support this API; it may run an older version of FlyQ."""


class InvalidRequest(ProtocolError, code=14):
    """The request has an invalid field; the message names it."""


class NotAuthorized(ProtocolError, code=15):
    """The principal is not authorized for this operation."""


class RequestTimedOut(ProtocolError, code=16, retriable=True):
    """The request timed out; a write may still have taken effect."""


class BrokerBusy(ProtocolError, code=17, retriable=True):
    """The broker's request memory is exhausted; retry with backoff."""


class BrokerShuttingDown(ProtocolError, code=18, retriable=True):
    """The broker is shutting down; retry, or use another broker."""


class NotUpgraded(ProtocolError, code=19):
    """The server did not switch to the FlyQ protocol; the address is probably not a FlyQ broker's client port."""


class AuthenticationFailed(ProtocolError, code=20):
    """The credentials are wrong or no longer valid; the response does not reveal which."""


class QuotaExceeded(ProtocolError, code=21):
    """The user or address has exceeded a quota; the message names it."""


class FetchSessionNotFound(ProtocolError, code=22, retriable=True):
    """The fetch session was closed or evicted, or belongs to another principal; send a full fetch."""


class InvalidFetchSessionEpoch(ProtocolError, code=23, retriable=True):
    """The request's epoch is not the next one of its fetch session; send a full fetch."""


# -- records: 30-49 ---------------------------------------------------------------------------------------


class CorruptBatch(DeserializeError, code=30):
    """A record batch has an invalid checksum, length or body; details give the offsets."""


class UnsupportedCodec(DeserializeError, code=31):
    """A record batch uses an unsupported compression codec."""


class RecordTooLarge(DeserializeError, code=32):
    """A record or batch exceeds the topic's max.message.bytes; reduce its size or raise the limit."""


class InvalidRecord(DeserializeError, code=33):
    """A record cannot be encoded: its key, value, header or timestamp has the wrong type or range."""


class InvalidBatch(DeserializeError, code=34):
    """A record batch's header is inconsistent, or not valid in a produce request."""


class MalformedCbor(DeserializeError, code=35):
    """A CBOR item has tags, indefinite lengths, excessive nesting, or trailing or missing bytes."""


class RejectedByValidator(DeserializeError, code=36):
    """A topic validator rejected the batch; the message names the rule and the record."""


class KeyRequired(DeserializeError, code=37):
    """Records in a compacted topic must have a key."""


# -- storage: 50-79 ---------------------------------------------------------------------------------------


class OffsetOutOfRange(EngineError, code=50):
    """The offset is outside the log's range; seek to a valid offset (details: start, end)."""


class StorageFull(EngineError, code=51, retriable=True):
    """The data directory's disk is full; nothing was written."""


class StorageFailed(EngineError, code=52):
    """The disk reported an error; the broker stops because its writes may not be durable."""


class CorruptLog(EngineError, code=53):
    """A log is corrupt before its recovery point; its files were quarantined, not truncated."""


class DataFolderLocked(EngineError, code=54):
    """The data directory is locked by another broker."""


class ForeignFolder(EngineError, code=55):
    """A directory belongs to another cluster or topic, or cannot be identified, and will not be used."""


class PartitionOverloaded(EngineError, code=56, retriable=True):
    """The partition has too much unflushed data; retry with backoff."""


class LogClosed(EngineError, code=57, retriable=True):
    """The partition's log is closed on this broker (deleted, moved or shutting down); refresh metadata."""


class PartitionOffline(EngineError, code=58, retriable=True):
    """The partition has no usable log on this broker; see /healthz for the cause."""


class CorruptState(EngineError, code=59):
    """A broker state file is corrupt; the message names the file and the fix."""


class ReadOnlyFolder(EngineError, code=60):
    """The data directory is not writable."""


class LogTruncated(EngineError, code=61):
    """An unclean recovery truncated records that the consumer had already read; seek to continue."""


class UnsupportedLibrary(EngineError, code=62):
    """A library that FlyQ extends has an unsupported version; install the pinned version."""


# -- metadata: 80-119 -------------------------------------------------------------------------------------


class UnknownTopic(MetadataError, code=80):
    """The topic does not exist; create it first."""


class UnknownTopicId(MetadataError, code=81, retriable=True):
    """The topic id is unknown because the topic was deleted or recreated; refresh metadata."""


class UnknownPartition(MetadataError, code=82):
    """The partition does not exist."""


class TopicExists(MetadataError, code=83):
    """The topic already exists."""


class InvalidName(MetadataError, code=84):
    """The name is invalid; the message gives the reason."""


class InvalidConfig(MetadataError, code=85):
    """A configuration key is unknown or its value is invalid."""


class InvalidPartitions(MetadataError, code=86):
    """The partition count is invalid; it must be at least 1 and can only increase."""


class InvalidReplicationFactor(MetadataError, code=87):
    """The replication factor is below 1 or above the number of brokers."""


class NotLeader(MetadataError, code=88, retriable=True):
    """This broker is not the partition's leader; details may name the leader."""


class FencedLeaderEpoch(MetadataError, code=89, retriable=True):
    """The request's leader epoch is older than the broker's; refresh metadata."""


class NotReady(MetadataError, code=90, retriable=True):
    """The broker's metadata is older than the request's; retry shortly."""


class NotEnoughReplicas(MetadataError, code=91, retriable=True):
    """Fewer replicas are in sync than min.insync.replicas; nothing was written."""


class NotEnoughBrokers(MetadataError, code=92, retriable=True):
    """There are too few live brokers for this operation."""


class LeaseExpired(MetadataError, code=93, retriable=True):
    """The leader's lease has expired; retry with backoff."""


class NotAvailable(MetadataError, code=94, retriable=True):
    """The result is not available yet, for example after a leader change; retry shortly."""


class OutcomeUnknown(MetadataError, code=95):
    """The command may or may not have taken effect; check the current state before retrying."""


class MetadataConflict(MetadataError, code=96, retriable=True):
    """The metadata was changed concurrently; read it again and retry."""


class InternalTopic(MetadataError, code=97):
    """Clients cannot change or write to an internal topic."""


class UnknownBroker(MetadataError, code=98):
    """The cluster has no broker with this id."""


class UnknownIndex(MetadataError, code=99):
    """The topic has no secondary index on this field; see its `index.secondary` configuration."""


# -- producers: 100-109 -----------------------------------------------------------------------------------


class FencedProducer(EngineError, code=100):
    """The producer was fenced by a newer epoch of its producer id and can no longer write."""


class DuplicateSequence(EngineError, code=101):
    """The records are already in the log, but their offset is no longer cached; nothing was written."""


class OutOfOrderSequence(EngineError, code=102):
    """The batch's sequence number is out of order; nothing was written."""


class UnknownProducer(EngineError, code=103):
    """The partition has no state for this producer (it expired or was lost); nothing was written."""


class TooManyProducers(EngineError, code=104, retriable=True):
    """The partition has reached its producer limit; nothing was written; retry after idle producers expire."""


# -- groups: 110-119 --------------------------------------------------------------------------------------


class NotCoordinator(MetadataError, code=110, retriable=True):
    """This broker is not the group's coordinator; look up the coordinator again."""


class UnknownMember(MetadataError, code=111):
    """The member left the group, was removed, or never joined; join with a new member id."""


class FencedMember(MetadataError, code=112):
    """The member is being removed from its group; release its partitions and join with a new member id."""


class StaleMemberEpoch(MetadataError, code=113):
    """The member epoch is older than the partition's assignment, or newer than the member's; nothing was committed."""


class NotOwner(MetadataError, code=114):
    """The partition is not assigned to the member; nothing was committed."""


class OffsetConflict(MetadataError, code=115):
    """The committed offset differs from the expected one; fetch it again (details: index)."""

    # The `index` detail is the Raft index at which the current offset was committed.


class GroupHasMembers(MetadataError, code=116):
    """The operation requires an empty group; stop its members first."""


class UnreleasedInstance(MetadataError, code=117, retriable=True):
    """The instance id is in use by another member, which must leave or be removed first."""


class GroupFull(MetadataError, code=118):
    """The group's member limit or the limit on group state was reached; nothing was changed."""


class UnknownGroup(MetadataError, code=119):
    """The group does not exist; a group without members or offsets is removed after a while."""


# -- client: 120-149 --------------------------------------------------------------------------------------


class BrokerUnreachable(ClientError, code=120, retriable=True):
    """No broker could be reached; the message lists each address and its error."""


class ConnectionLost(ClientError, code=121, retriable=True):
    """The connection to the broker was lost while a request was in flight."""


class DeliveryTimeout(ClientError, code=122):
    """A record could not be delivered within delivery_timeout_ms; it may or may not be in the log."""


class BufferFull(ClientError, code=123, retriable=True):
    """The producer's buffer is full and the call is non-blocking."""


class ClientClosed(ClientError, code=124):
    """The client, producer or consumer is closed."""


class UsageError(ClientError, code=125):
    """An argument is invalid; the message names it."""


class ConfigError(ClientError, code=126):
    """The configuration has an unknown key or an invalid value."""


class DeliveryUnknown(ClientError, code=127):
    """Records were sent but not acknowledged and may be in the log; resending them may create duplicates."""


class ClientForked(ClientError, code=128):
    """A forked child used its parent's consumer, transactional producer or pending delivery."""


class CommitFailed(ClientError, code=129):
    """Offsets were not committed because their partitions are no longer assigned to this consumer."""


class HandlerFailed(ClientError, code=130):
    """The handler of `consumer.run` failed and its retries are exhausted; the record is not committed."""


class UndecodableRecord(ClientError, code=131):
    """A deserializer failed (details: topic, partition, offset, field); `skip_corrupt` skips the record."""

    record: Any = None
    """The `ConsumerRecord` with its original bytes."""
    retry_after: float | None = None
    """If the cause is an outage, as of a schema registry, the seconds after which to try again. Otherwise None."""


class ListenerFailed(ClientError, code=132):
    """A rebalance listener raised (details: method, partitions), so the consumer delivers no more records."""


class DeliveryFailed(ClientError, code=133):
    """Records failed, and the application has not read their errors. details["records"] is their number."""


class TableStale(ClientError, code=140, retriable=True):
    """A table is older than its max_age_ms, so it refuses lookups until it has caught up."""


class TableTooLarge(ClientError, code=141):
    """A table has exceeded its max_bytes, and has stopped."""


# -- users and tokens: from 150 -------------------------------------------------------------------------


class UserExists(MetadataError, code=150):
    """The user already exists."""


class UnknownUser(MetadataError, code=151):
    """The user does not exist."""


class UnknownToken(MetadataError, code=152):
    """The token does not exist; it was deleted or has expired."""


# -- groups of Kafka clients: 180-199 -----------------------------------------------------------------------


class IllegalGeneration(MetadataError, code=180):
    """The generation is not the classic group's current one; rejoin the group."""


class RebalanceInProgress(MetadataError, code=181):
    """The classic group is rebalancing; rejoin it."""


class InconsistentGroupProtocol(MetadataError, code=182):
    """The member's group protocol or assignors are incompatible with those of the other members."""


class MemberIdRequired(MetadataError, code=183):
    """A new classic member must repeat its request with the id that it was given (details: member)."""


class FencedInstance(MetadataError, code=184):
    """Another member has taken over the instance id."""


class InvalidSessionTimeout(MetadataError, code=185):
    """The session timeout is outside the allowed range."""


class GroupSubscribedToTopic(MetadataError, code=186):
    """The offsets cannot be deleted while a member subscribes to their topic."""


class OffsetMetadataTooLarge(MetadataError, code=187):
    """The metadata of a committed offset exceeds the size limit."""


class InvalidPattern(MetadataError, code=188):
    """The subscription's regular expression is malformed or too slow."""


# -- transactions: 200-219 ----------------------------------------------------------------------------------


class InvalidTransactionState(MetadataError, code=200):
    """The transaction is not open, does not include the partition, or has ended with the opposite outcome."""


class UnknownTransactionalId(MetadataError, code=201):
    """The transactional id does not exist, has expired, or belongs to another producer id."""


class TransactionNotReady(MetadataError, code=202, retriable=True):
    """The request may be a delayed duplicate, or the previous transaction is still completing; retry."""


class InvalidTransactionTimeout(MetadataError, code=203):
    """The transaction timeout is not positive, or exceeds the broker's limit."""


class TransactionLimitReached(MetadataError, code=204):
    """A limit on transactional ids or on the size of transactions was reached; nothing was changed."""


class UnstableOffset(MetadataError, code=205, retriable=True):
    """An open transaction is about to replace the committed offset; retry shortly."""


class TransactionAborted(MetadataError, code=206):
    """The transaction was aborted; none of its records or offsets were committed."""


# -- share groups: 220-229 ----------------------------------------------------------------------------------


class WrongGroupType(MetadataError, code=220):
    """Consumers cannot use a share group, and workers cannot use a consumer group; choose another group id."""


class InvalidRecordState(MetadataError, code=221):
    """The record's lock has ended, so it cannot be acknowledged and may be delivered again."""


class ShareSessionNotFound(MetadataError, code=222, retriable=True):
    """The Kafka share session has ended, and so have its locks; start a new session."""


# -- schemas: 230-249 ----------------------------------------------------------------------------------------


class InvalidSchema(MetadataError, code=230):
    """A schema cannot be parsed, exceeds a limit, or refers to one that it does not list."""


class RegistryUnavailable(ClientError, code=240, retriable=True):
    """The schema registry did not answer; the message lists each URL and its error."""


class NotRegistered(MetadataError, code=241):
    """The schema registry has no such subject, version or schema (details: error_code)."""


class RegistryRefused(MetadataError, code=242):
    """The schema registry refused the request, as it does an incompatible schema (details: error_code)."""


class SchemaMismatch(DeserializeError, code=243):
    """A key or value does not match its schema."""
