"""Decides whether a client keeps failing. No I/O.

Healthy clients receive errors too: they follow leaders, rejoin groups, wait for topics and try optional requests. An
error therefore counts only if it stops a login, a write or a read, and a retry cannot repair it.
"""

from __future__ import annotations

from dataclasses import dataclass

from flyq.health.client_problems import FENCED, INVALID, LOGIN, PERMISSION, SIZE
from flyq.model.security import ANONYMOUS

MIN_OCCASIONS = 3
MIN_SECONDS = 30.0
OCCASION_SECONDS = 5.0
"""Errors within this time count once, because one attempt can fail in many partitions and requests."""
QUIET_SECONDS = 60.0
MAX_GAP_SECONDS = 600.0

_LOGINS = frozenset({"authenticate", "sasl_handshake", "sasl_authenticate"})
_ESSENTIAL_OPERATIONS = frozenset({
    "metadata", "produce", "init_producer_id", "POST /v1/topics/{name}/records",
    "fetch", "share_fetch", "share_acknowledge", "offset_commit",
    "find_coordinator", "join_group", "sync_group", "heartbeat",
    "group_heartbeat", "consumer_group_heartbeat", "share_heartbeat", "share_group_heartbeat",
    "init_transactions", "end_transaction",
    "add_partitions_to_txn", "add_offsets_to_txn", "txn_offset_commit", "end_txn",
})  # fmt: skip
_PRODUCER_FENCED = ("FencedProducer", "PRODUCER_FENCED", "INVALID_PRODUCER_EPOCH")
_ERRORS = {
    PERMISSION: (
        "NotAuthorized", "TOPIC_AUTHORIZATION_FAILED", "GROUP_AUTHORIZATION_FAILED", "CLUSTER_AUTHORIZATION_FAILED",
        "TRANSACTIONAL_ID_AUTHORIZATION_FAILED",
    ),
    SIZE: ("RecordTooLarge", "FrameTooLarge", "MESSAGE_TOO_LARGE"),
    INVALID: (
        "InvalidRecord", "InvalidBatch", "RejectedByValidator", "KeyRequired", "INVALID_RECORD", "INVALID_TIMESTAMP",
    ),
    FENCED: (*_PRODUCER_FENCED, "FencedInstance", "FENCED_INSTANCE_ID"),
}  # fmt: skip
_CAUSES = {error: cause for cause, errors in _ERRORS.items() for error in errors}


def cause_of(principal: str, operation: str, error: str) -> str | None:
    """Return the kind of failure that an error shows, or None if healthy clients also receive it."""
    # After a login, `AuthenticationFailed` only says that the session has ended, and the client logs in again.
    if operation in _LOGINS or (error == "AuthenticationFailed" and principal == ANONYMOUS):
        return LOGIN
    return _CAUSES.get(error) if operation in _ESSENTIAL_OPERATIONS else None


@dataclass(slots=True)
class FailureSeries:
    """A client's successive errors with one cause. `operation`, `error` and `topic` describe the latest."""

    first_at: float
    last_at: float
    counted_at: float
    occasions: int = 1
    longest_gap: float = 0.0
    operation: str = ""
    error: str = ""
    topic: int | str | None = None

    def repeat(self, now: float) -> None:
        self.longest_gap, self.last_at = max(self.longest_gap, now - self.last_at), now
        if now - self.counted_at >= OCCASION_SECONDS:
            self.occasions, self.counted_at = self.occasions + 1, now

    def has_ended(self, now: float) -> bool:
        return now - self.last_at > MAX_GAP_SECONDS

    def persists(self, now: float) -> bool:
        """Whether the errors have repeated, and the next one is not overdue. A periodic job has long gaps."""
        has_repeated = self.occasions >= MIN_OCCASIONS and self.last_at - self.first_at >= MIN_SECONDS
        return has_repeated and now - self.last_at <= min(max(QUIET_SECONDS, 2 * self.longest_gap), MAX_GAP_SECONDS)

    def stopped_producer(self, protocol: str, library: str, active_at: float, now: float) -> bool:
        """Whether a connected Kafka producer has done nothing since it was fenced. It then fails without requests.

        `active_at` is when the client last wrote, connected or disconnected. The error of a write is fatal in
        librdkafka, but other libraries may recover from it through other brokers.
        """
        is_fenced = protocol == "kafka" and self.error in _PRODUCER_FENCED
        is_fatal = is_fenced and (self.operation != "produce" or "rdkafka" in library)
        return is_fatal and active_at <= self.last_at and QUIET_SECONDS <= now - self.last_at <= MAX_GAP_SECONDS
