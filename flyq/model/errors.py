"""The one error table: each class holds its stable number, whether a retry may help, and one sentence.

Class names may change between versions; numbers never do (`tests/formats/error_codes.json` holds them).
Three families group what a caller usually treats alike: `ProtocolError` (the peer sent something wrong),
`DeserializeError` (bytes that are not what they claim to be) and `EngineError` (the log cannot do it).
"""

from __future__ import annotations

from typing import Any, ClassVar

OK_CODE = 0
"""The code of success on the wire; no class has it."""

_BY_CODE: dict[int, type[FlyqError]] = {}


class FlyqError(Exception):
    """Base of every error that FlyQ raises on purpose.

    `code` is the stable number, `retriable` says that the same request may succeed later, `sentence` is what
    the error means. `details` holds small facts (CBOR-encodable) that travel with the error on the wire.
    """

    code: ClassVar[int] = 1
    retriable: ClassVar[bool] = False
    sentence: ClassVar[str] = "The broker met an error that it has no better name for; its log says more."

    def __init__(self, message: str = "", details: dict[str, Any] | None = None) -> None:
        super().__init__(message or self.sentence)
        self.message = message or self.sentence
        self.details: dict[str, Any] = details or {}

    def __init_subclass__(cls, *, code: int | None = None, retriable: bool | None = None) -> None:
        super().__init_subclass__()
        if retriable is not None:
            cls.retriable = retriable
        if code is None:
            return  # a family, never raised itself
        if code in _BY_CODE:
            raise TypeError(f"error code {code} belongs to {_BY_CODE[code].__name__} and to {cls.__name__}")
        cls.code = code
        cls.sentence = " ".join((cls.__doc__ or cls.__name__).split("\n\n")[0].split())
        _BY_CODE[code] = cls


def error_from_code(code: int, message: str, details: dict[str, Any] | None = None) -> FlyqError:
    """The exception for a code that came over the wire; an unknown code gives a plain `FlyqError`."""
    cls = _BY_CODE.get(code)
    if cls is None:
        return FlyqError(message or f"error {code}, which this version does not know", details)
    return cls(message, details)


def error_table() -> dict[int, type[FlyqError]]:
    """A copy of the table, number to class (for documents and tests)."""
    return dict(_BY_CODE)


# -- families ---------------------------------------------------------------------------------------------


class ProtocolError(FlyqError):
    """The peer broke the protocol."""


class DeserializeError(FlyqError):
    """Bytes are not what they claim to be."""


class EngineError(FlyqError):
    """The log cannot do what was asked."""


class MetadataError(FlyqError):
    """The cluster's metadata does not allow what was asked."""


class ClientError(FlyqError):
    """The client could not finish what it was asked."""


# -- protocol: 10-29 --------------------------------------------------------------------------------------


class MalformedFrame(ProtocolError, code=10):
    """The bytes on the connection are not a frame: wrong magic, checksum or lengths; the connection is closed."""


class FrameTooLarge(ProtocolError, code=11):
    """A frame announces more bytes than the limit; send smaller requests."""


class UnsupportedVersion(ProtocolError, code=12):
    """The peer does not speak this version of the API; ask api_versions for the range it does speak."""


class UnknownApi(ProtocolError, code=13):
    """The peer does not know this API; it may be an older version of FlyQ."""


class InvalidRequest(ProtocolError, code=14):
    """The request's fields do not fit the API; the message names the field."""


class NotAuthorized(ProtocolError, code=15):
    """The principal of this connection may not do this."""


class RequestTimedOut(ProtocolError, code=16, retriable=True):
    """The broker could not finish in the time that the request allowed; a write may still have happened."""


class BrokerBusy(ProtocolError, code=17, retriable=True):
    """The broker's request memory is used up; retry with backoff."""


class BrokerShuttingDown(ProtocolError, code=18, retriable=True):
    """The broker is stopping; retry, or go to another one."""


class NotUpgraded(ProtocolError, code=19):
    """The server did not switch to the FlyQ protocol; the address is probably not a FlyQ broker's client port."""


class AuthenticationFailed(ProtocolError, code=20):
    """The name or the secret is wrong, or the credential is not valid any more; the answer never says which."""


class QuotaExceeded(ProtocolError, code=21):
    """The user, or the address, has as much of something as it may have; the message says of what."""


# -- records: 30-49 ---------------------------------------------------------------------------------------


class CorruptBatch(DeserializeError, code=30):
    """A record batch is damaged: its checksum, lengths or body do not agree; details name the offsets."""


class UnsupportedCodec(DeserializeError, code=31):
    """A record batch uses a compression codec that this version does not know."""


class RecordTooLarge(DeserializeError, code=32):
    """A record or batch is larger than max.message.bytes of its topic; send less or raise the limit."""


class InvalidRecord(DeserializeError, code=33):
    """A record cannot be encoded: its key, value, header or timestamp has the wrong type or range."""


class InvalidBatch(DeserializeError, code=34):
    """A record batch's header fields contradict each other or the rules for producing."""


class MalformedCbor(DeserializeError, code=35):
    """A CBOR item is not in the strict form: tags, indefinite lengths, depth, trailing or missing bytes."""


class RejectedByValidator(DeserializeError, code=36):
    """A request validator of the topic refused the batch; the message names the rule and the record."""


class KeyRequired(DeserializeError, code=37):
    """A record for a compacted topic has no key, so nothing could ever supersede it; give it one."""


# -- engine: 50-79 ----------------------------------------------------------------------------------------


class OffsetOutOfRange(EngineError, code=50):
    """The offset is below the log's start or beyond its end; seek to a valid one (details: start, end)."""


class StorageFull(EngineError, code=51, retriable=True):
    """The disk under the data folder is full; nothing of the request was written."""


class StorageFailed(EngineError, code=52):
    """The disk reported an error; the broker stops because what it has written can no longer be trusted."""


class CorruptLog(EngineError, code=53):
    """A log is damaged before its recovery point; its files were set aside and nothing was cut silently."""


class DataFolderLocked(EngineError, code=54):
    """Another broker has this data folder open."""


class ForeignFolder(EngineError, code=55):
    """A folder belongs to another cluster or topic, or cannot be identified; it is never adopted."""


class PartitionOverloaded(EngineError, code=56, retriable=True):
    """Too many bytes wait for the disk on this partition; retry with backoff."""


class LogClosed(EngineError, code=57, retriable=True):
    """The partition's log is closed on this broker (deleted, moved or shutting down); refresh metadata."""


class PartitionOffline(EngineError, code=58, retriable=True):
    """The partition has no usable log on this broker; the health page says why."""


class CorruptState(EngineError, code=59):
    """A file of the broker's own state is damaged; the message names the file and what to do."""


class ReadOnlyFolder(EngineError, code=60):
    """The data folder cannot be written."""


class LogTruncated(EngineError, code=61):
    """Records that the reader has read are not in the log any more (after an unclean recovery); seek to go on."""


class UnsupportedLibrary(EngineError, code=62):
    """A library that FlyQ extends is not the one that it was built and tested with; install the pinned version."""


# -- metadata: 80-119 -------------------------------------------------------------------------------------


class UnknownTopic(MetadataError, code=80):
    """There is no topic of this name; create it first."""


class UnknownTopicId(MetadataError, code=81, retriable=True):
    """There is no topic of this id: it was deleted, or made again under the same name; refresh metadata."""


class UnknownPartition(MetadataError, code=82):
    """The topic has no partition of this number."""


class TopicExists(MetadataError, code=83):
    """A topic of this name exists already."""


class InvalidName(MetadataError, code=84):
    """The name breaks the rules for names; the message says which."""


class InvalidConfig(MetadataError, code=85):
    """A configuration key is unknown or its value cannot be used; the message names the nearest key."""


class InvalidPartitions(MetadataError, code=86):
    """The number of partitions cannot be used; it must be at least 1, and can only grow."""


class InvalidReplicationFactor(MetadataError, code=87):
    """The replication factor is below 1 or above the number of brokers."""


class NotLeader(MetadataError, code=88, retriable=True):
    """This broker does not lead the partition; details may name the leader."""


class FencedLeaderEpoch(MetadataError, code=89, retriable=True):
    """The request knows an older leader epoch than the broker; refresh metadata."""


class NotReady(MetadataError, code=90, retriable=True):
    """The broker's metadata is behind the request's; retry shortly."""


class NotEnoughReplicas(MetadataError, code=91, retriable=True):
    """Fewer replicas are in sync than min.insync.replicas; nothing was written."""


class NotEnoughBrokers(MetadataError, code=92, retriable=True):
    """Too few live brokers for what was asked."""


class LeaseExpired(MetadataError, code=93, retriable=True):
    """The leader cannot show that it still leads; retry with backoff."""


class NotAvailable(MetadataError, code=94, retriable=True):
    """The answer is not known yet on a new leader; retry shortly."""


class OutcomeUnknown(MetadataError, code=95):
    """It is not known whether the command took effect; read the state again before you repeat it."""


class MetadataConflict(MetadataError, code=96, retriable=True):
    """The state changed between reading and writing; read it again and repeat."""


class InternalTopic(MetadataError, code=97):
    """The topic is FlyQ's own and cannot be changed or written by clients."""


class UnknownBroker(MetadataError, code=98):
    """The cluster has no broker of this number."""


class UnknownIndex(MetadataError, code=99):
    """The topic has no secondary index of this field; its configuration `index.secondary` says which there are."""


# -- producers: 100-109 -----------------------------------------------------------------------------------


class FencedProducer(EngineError, code=100):
    """The partition has seen a newer epoch of this producer id; this producer may not write any more."""


class DuplicateSequence(EngineError, code=101):
    """The records are in the log already, so long ago that their offset is not remembered; nothing was written."""


class OutOfOrderSequence(EngineError, code=102):
    """The batch does not follow the producer's last one in this partition; nothing was written."""


class UnknownProducer(EngineError, code=103):
    """The partition knows nothing of this producer (its state expired or was lost); nothing was written."""


class TooManyProducers(EngineError, code=104, retriable=True):
    """The partition remembers as many producers as it may; nothing was written; retry when idle ones have expired."""


# -- groups: 110-119 --------------------------------------------------------------------------------------


class NotCoordinator(MetadataError, code=110, retriable=True):
    """This broker does not coordinate the group; ask for its coordinator."""


class UnknownMember(MetadataError, code=111):
    """The group has no member of this id: it left, was removed, or never joined; join under a new one."""


class FencedMember(MetadataError, code=112):
    """The member is being removed from its group; drop everything and join under a new id."""


class StaleMemberEpoch(MetadataError, code=113):
    """The member epoch is older than the partition's assignment, or newer than the member's; nothing was committed."""


class NotOwner(MetadataError, code=114):
    """The partition is not assigned to the member; nothing was committed."""


class OffsetConflict(MetadataError, code=115):
    """The committed offset is not the one that was to be replaced; read it again (details: index)."""


class GroupHasMembers(MetadataError, code=116):
    """That is done only to a group without members; stop them first."""


class UnreleasedInstance(MetadataError, code=117, retriable=True):
    """Another member has this instance id; it must leave, or be removed, before."""


class GroupFull(MetadataError, code=118):
    """The group has as many members as it may, or all groups together as much state; nothing was changed."""


class UnknownGroup(MetadataError, code=119):
    """There is no group of this id: it never was, was deleted, or had no members and offsets any more."""


# -- client: 120-149 --------------------------------------------------------------------------------------


class BrokerUnreachable(ClientError, code=120, retriable=True):
    """No broker answered at the given addresses; the message lists what was tried and what came back."""


class ConnectionLost(ClientError, code=121, retriable=True):
    """The connection to the broker broke while a request was under way."""


class DeliveryTimeout(ClientError, code=122):
    """A record could not be delivered within delivery_timeout_ms; it may or may not be in the log."""


class BufferFull(ClientError, code=123, retriable=True):
    """The producer's buffer has no room and the call may not wait."""


class ClientClosed(ClientError, code=124):
    """The client, producer or consumer is closed."""


class UsageError(ClientError, code=125):
    """The call's arguments do not make sense; the message says which."""


class ConfigError(ClientError, code=126):
    """The configuration has an unknown key or a value that cannot be used."""


class DeliveryUnknown(ClientError, code=127):
    """Records were sent without an answer and may be in the log; sending them again may duplicate them."""


class ClientForked(ClientError, code=128):
    """The process forked after the client had connected: its connections are the parent's; make one in the child."""


class CommitFailed(ClientError, code=129):
    """Offsets were not committed, because their partitions are not this consumer's any more; it held them too long."""


class HandlerFailed(ClientError, code=130):
    """The handler of `consumer.run` failed for a record as often as its `retry` allows; the record is not committed."""


# -- users and tokens: from 150 -------------------------------------------------------------------------


class UserExists(MetadataError, code=150):
    """A user of this name exists already."""


class UnknownUser(MetadataError, code=151):
    """There is no user of this name."""


class UnknownToken(MetadataError, code=152):
    """There is no token of this id: it was deleted, or expired long ago."""
