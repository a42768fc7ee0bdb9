"""Messages of share groups, whose members lock and acknowledge single records (Q1-Q14).

Offset ranges include both `first` and `last`. The native protocol does not expose the `Kafka...` requests.
"""

from __future__ import annotations

from typing import Annotated, ClassVar

from msgspec import Meta, Struct, field

from flyq.model.limits import MAX_GROUP_ID, MAX_LOOKUP_VALUE, MAX_PARTITIONS_PER_REQUEST, MAX_UNFINISHED_RECORDS, MIB
from flyq.model.messages.core import Formats, Id, Message, Millis, Number, PartitionRef, PartitionResult, Size
from flyq.model.messages.group import GroupHeartbeatRequest, GroupId, MemberId
from flyq.model.messages.kafka_group import ConsumerHeartbeatRequest
from flyq.model.messages.pause import Reason

ACCEPT, RELEASE, REJECT, RENEW, RETURN = 1, 2, 3, 4, 5
"""Values of `Acknowledgement.action`. The first four are Kafka's. `RETURN` releases without using an attempt."""
START, ABANDON = 6, 7
"""`START` renews a suspect's lock and makes its attempt count. `ABANDON` ends a lock as if it had timed out (Q6)."""
MAX_LISTED_JOBS = 500


class ShareHeartbeatRequest(GroupHeartbeatRequest):
    """Joins, stays in or leaves a share group. The response's `assigned` has all partitions of the member's topics."""

    share: ClassVar[bool] = True


class ShareFetchRequest(Message):
    """Locks and returns records of partitions that this broker leads. It ends the member's previous fetch there.

    Attributes:
        max_records: The limit for all partitions together. 0 only ends the previous fetch.
        max_bytes: An approximate limit. The first record is returned whatever its size.
        attempts: The worker's limit on deliveries, which decides when a record is a suspect (Q6). 0 is the group's.
        has_suspect: The worker holds a suspect, and must not get another.
        fetch_id: A random number with which the worker renews the locks while the response is in transit (Q5).
    """

    group: GroupId
    member: MemberId
    partitions: Annotated[list[PartitionRef], Meta(max_length=MAX_PARTITIONS_PER_REQUEST)]
    max_records: Number = 1
    max_wait_ms: Millis = 0
    max_bytes: Size = MIB
    formats: Formats = (3, 2)
    attempts: Number = 0
    has_suspect: bool = False
    fetch_id: Id = 0


class Acquired(Message):
    """Locked records, one at every offset of the range. `count` includes this delivery, and `token` names the lock.

    A `suspect` needs a `START`. With `alone`, it is in its last attempt, and no other job may run beside it (Q6).
    """

    first: int
    last: int
    count: int = 1
    token: int = 0
    suspect: bool = False
    alone: bool = False


class ShareFetchResult(PartitionResult):
    """The next `size` bytes of the payload are batches that hold exactly the `acquired` records, in offset order."""

    size: int = 0
    acquired: list[Acquired] = field(default_factory=list)


class ShareFetchResponse(Message):
    """The partitions that have records or an error. A lock ends `lock_ms` after its delivery or last renewal."""

    partitions: list[ShareFetchResult] = field(default_factory=list)
    lock_ms: Millis = 0


class Acknowledgement(Message):
    """An action on records that were delivered with `token`. After a release, they wait for `delay_ms`."""

    first: Id
    last: Id
    action: Annotated[int, Meta(ge=ACCEPT, le=ABANDON)] = ACCEPT
    token: Id = 0
    delay_ms: Millis = 0


class AcknowledgedPartition(PartitionRef):
    """One partition's acknowledgements, which apply in this order."""

    acknowledgements: Annotated[list[Acknowledgement], Meta(max_length=MAX_UNFINISHED_RECORDS)]


class ShareAcknowledgeRequest(Message):
    """Acknowledges records at their leader, which responds once the result is stored (Q3). It is safe to repeat.

    With `flush`, the leader stores the result at once instead of within 100 ms. Renewals need not be stored.
    A `fetch_id` also renews the locks of that fetch, while its connection is open.
    """

    group: GroupId
    partitions: Annotated[list[AcknowledgedPartition], Meta(max_length=MAX_PARTITIONS_PER_REQUEST)]
    flush: bool = False
    timeout_ms: Millis = 10_000
    fetch_id: Id = 0


class ShareAcknowledgeResult(PartitionResult):
    """`refused` has the (first, last, token) of records whose lock had ended. The other acknowledgements applied.

    An accept usually applies even then (Q5).
    """

    refused: list[tuple[int, int, int]] = field(default_factory=list)


class ShareAcknowledgeResponse(Message):
    """One result per partition, in request order."""

    partitions: list[ShareAcknowledgeResult] = field(default_factory=list)
    lock_ms: Millis = 0


class DescribeJobsRequest(Message):
    """Lists a share group's running jobs and then its retrying jobs, each by decreasing age.

    `limit` applies to all partitions of one leader together. `retrying` includes the scheduled jobs, unless `scheduled`
    decides about them. A list of only those is in order of due time.
    """

    group: GroupId
    partitions: Annotated[list[PartitionRef], Meta(max_length=MAX_PARTITIONS_PER_REQUEST)]
    limit: Annotated[int, Meta(ge=1, le=MAX_LISTED_JOBS)] = 100
    running: bool = True
    retrying: bool = True
    scheduled: bool | None = None

    @property
    def is_by_due_time(self) -> bool:
        return not (self.running or self.retrying)


class JobInfo(Message):
    """A job that has been `running` or `retrying` for `age_ms`, or longer unless `age_is_exact`.

    `attempt`, `member`, `client_id` and `host` describe its current or last attempt, as far as this leader knows.
    A retrying job is `scheduled` if it has used no attempt and is not due. `last_error` is `released` if a worker
    reported the last failure, and `expired` if the lock ended without a result.
    """

    offset: int
    state: str
    attempt: int
    age_ms: int
    age_is_exact: bool = True
    retry_in_ms: int | None = None
    member: bytes | None = None
    client_id: str | None = None
    host: str | None = None
    scheduled: bool = False
    last_error: str | None = None


class PartitionJobs(PartitionResult):
    """`total` also counts the matching jobs beyond the limit."""

    total: int = 0
    jobs: list[JobInfo] = field(default_factory=list)


class DescribeJobsResponse(Message):
    """One result per partition, in request order."""

    partitions: list[PartitionJobs] = field(default_factory=list)


class JobRef(PartitionRef):
    """The job at an offset."""

    offset: Id


class CancelJobRequest(Message):
    """Cancels one waiting job at its leader, which responds once that is stored (Q19). It is safe to repeat.

    The result's error is `InvalidRecordState` if it is too late. The detail `state` is then `running` or `finished`.
    """

    group: GroupId
    partitions: Annotated[list[JobRef], Meta(min_length=1, max_length=1)]
    reason: Reason = ""
    dry_run: bool = False


class CancelJobResult(PartitionResult):
    """The fields are those of `CancelledJob`."""

    time_ms: int = 0
    attempts: int = 0
    may_have_started: bool = False


class CancelJobResponse(Message):
    """One result."""

    partitions: list[CancelJobResult] = field(default_factory=list)


class CancelledJob(Message):
    """A job that was cancelled at `time_ms`, after `attempts` attempts, and that is not delivered again.

    With `may_have_started`, a worker may have run it or still be running it: a lock has ended without a result, or
    the job was already waiting under an earlier leader, whose last deliveries may not have been stored.
    """

    topic: str
    partition: int
    offset: int
    time_ms: int
    attempts: int
    may_have_started: bool


class DescribeCancellationsRequest(Message):
    """Lists a share group's cancelled jobs that have this key, in the topics that the client may describe."""

    group: Annotated[bytes, Meta(max_length=MAX_GROUP_ID)] = b""
    key: Annotated[bytes, Meta(max_length=MAX_LOOKUP_VALUE)] = b""


class DescribeCancellationsResponse(Message):
    """The jobs that the group still remembers."""

    jobs: list[CancelledJob] = field(default_factory=list)


class SessionLocks(Struct, eq=False):
    """Identifies a Kafka share session as the holder of locks (Q5). The listener creates one for each session.

    Attributes:
        closed: The session has ended, and so do its locks. The listener sets this, or the leader does (Q10).
        clean: Set with `closed` if the broker ended the session, so that its records use no attempt.
        origins: For each partition that has delivered records, which log and which reset they came from (Q10).
    """

    closed: bool = False
    clean: bool = False
    origins: dict[tuple[int, int], tuple[int, int]] = field(default_factory=dict)


class KafkaShareHeartbeatRequest(ConsumerHeartbeatRequest):
    """A `ShareHeartbeatRequest` with the member epochs and subscriptions of KIP-848."""

    share: ClassVar[bool] = True


class KafkaShareFetchRequest(ShareFetchRequest, kw_only=True):
    """A fetch by a Kafka share session (Q11).

    Attributes:
        serial: The client fetches from one broker at a time, and must not wait long at an idle one.
        whole_batches: The response may exceed `max_records` to complete a batch, as in `batch_optimized` mode.
    """

    session: SessionLocks
    serial: bool = False
    whole_batches: bool = False


class KafkaShareAcknowledgeRequest(ShareAcknowledgeRequest, kw_only=True):
    """Has no tokens. A partition's acknowledgements all apply, or it fails with `InvalidRecordState`."""

    session: SessionLocks
