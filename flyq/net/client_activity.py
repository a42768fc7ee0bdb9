"""What one client has recently written, read and been refused. No I/O.

The broker that a client is connected to counts its responses. A forwarded request is therefore counted once, and
requests that brokers make themselves are not counted.

Release builds compile this module with mypyc; see CONTRIBUTING.md for the rules.
"""

from __future__ import annotations

import logging
from typing import Any, Final, TypeAlias

from flyq.host.filesystem import Buffer
from flyq.model.errors import error_name
from flyq.model.messages.backup import ExportRecordsRequest, RestoreRecordsRequest
from flyq.model.messages.core import FetchRequest, FetchResponse, ProduceRequest, ProduceResponse, Result
from flyq.model.messages.lookup import LookupResponse
from flyq.model.messages.share import ShareFetchResponse
from flyq.model.request import Reply
from flyq.net.client_failures import FailureSeries, cause_of
from flyq.records.batch_scan import scan_run

_log = logging.getLogger("flyq.net")

KEPT_SECONDS: Final = 600.0
"""How long a client is remembered after it left, and a topic after its last transfer."""
OWN_TOPICS: Final = 4
"""A client always has room for this many written topics, and as many read ones."""
SHARED_TOPICS: Final = 20_000
"""The limit on further topics, over all clients."""
_PERIOD_SECONDS: Final = 30.0
_MIN_RATE_SECONDS: Final = 5.0
"""A new client's rate is averaged over at least this time, so that one request does not make it the busiest."""
_MAX_NAME: Final = 255

Identity: TypeAlias = tuple[str, ...]
"""The principal, client id, host, protocol, library and version."""


class SharedState:
    """What all of a broker's clients share. `now` advances about twice a second, so that no request reads a clock."""

    __slots__ = ("free_topics", "now", "overflowed_until", "with_failures")

    def __init__(self) -> None:
        self.now = 0.0
        self.free_topics = SHARED_TOPICS
        self.overflowed_until = 0.0
        self.with_failures: dict[ClientActivity, dict[str, FailureSeries]] = {}
        """The clients that may be failing, with their errors by cause."""


class Traffic:
    """The transfers of one client and topic in one direction. Rates cover the current period and the previous one."""

    __slots__ = (
        "_period_records", "_period_size", "_window_records", "_window_size", "_window_start", "address", "last_at",
        "period_end", "records", "size",
    )  # fmt: skip

    def __init__(self, now: float) -> None:
        self.address = ""
        self.size = self.records = 0
        self.last_at = self._window_start = now
        self.period_end = now + _PERIOD_SECONDS
        # The totals at the start of the current period, and of the previous one.
        self._period_size = self._period_records = self._window_size = self._window_records = 0

    def advance(self, now: float) -> None:
        """Start a new period if the current one is over."""
        if now < self.period_end:
            return
        if now >= self.period_end + _PERIOD_SECONDS:  # a whole period had no transfer
            self._period_size, self._period_records, self.period_end = self.size, self.records, now
        self._window_size, self._window_records = self._period_size, self._period_records
        self._period_size, self._period_records = self.size, self.records
        self._window_start = self.period_end - _PERIOD_SECONDS
        self.period_end += _PERIOD_SECONDS

    def rates(self, now: float) -> tuple[float, float]:
        """Return the bytes and the records per second."""
        self.advance(now)
        seconds = max(now - self._window_start, _MIN_RATE_SECONDS)
        return (self.size - self._window_size) / seconds, (self.records - self._window_records) / seconds


class ClientActivity:
    """The counters of the connections that have one `Identity`. `writes` and `reads` are keyed by topic id."""

    __slots__ = (
        "_shared", "connections", "error", "error_at", "error_operation", "error_topic", "first_at", "identity",
        "is_forgotten", "joined_at", "left_at", "quota", "reads", "throttled_at", "throttled_seconds",
        "total_connections", "truncated_until", "writes",
    )  # fmt: skip

    def __init__(self, identity: Identity, shared: SharedState) -> None:
        self.identity = identity
        self._shared = shared
        self.connections = self.total_connections = 0
        self.first_at = self.joined_at = self.left_at = shared.now
        self.writes: dict[int, Traffic] = {}
        self.reads: dict[int, Traffic] = {}
        self.error = self.error_operation = self.quota = ""
        self.error_topic: int | str | None = None
        self.error_at = self.throttled_at = self.throttled_seconds = self.truncated_until = 0.0
        self.is_forgotten = False

    def count(self, topics: dict[int, Traffic], topic_id: int, address: str, size: int, records: int) -> None:
        """Add a transfer to `topics`, which is `writes` or `reads`."""
        traffic, now = topics.get(topic_id), self._shared.now
        if traffic is None:
            traffic = self._add_topic(topics, topic_id)
        elif now >= traffic.period_end:
            traffic.advance(now)
        traffic.size += size
        traffic.records += records
        traffic.address = address
        traffic.last_at = now

    def _add_topic(self, topics: dict[int, Traffic], topic_id: int) -> Traffic:
        shared = self._shared
        traffic = Traffic(shared.now)
        if len(topics) >= OWN_TOPICS:
            if not shared.free_topics or self.is_forgotten:
                self.truncated_until = shared.overflowed_until = shared.now + KEPT_SECONDS
                return traffic
            shared.free_topics -= 1
        topics[topic_id] = traffic
        return traffic

    def forget_topics(self, before: float) -> None:
        """Drop the topics whose last transfer or error was before a time."""
        if self.error_at < before:
            self.error_topic = None
            self._shared.with_failures.pop(self, None)
        for topics in (self.writes, self.reads):
            for topic_id in [key for key, traffic in topics.items() if traffic.last_at < before]:
                if len(topics) > OWN_TOPICS:
                    self._shared.free_topics += 1
                del topics[topic_id]
                if not topics:
                    topics.clear()  # deletions do not shrink a dict

    def failed(self, operation: str, error: str, topic: int | str | None = None, *, optional: bool = False) -> None:
        """Record the name of an error. `topic` is an id or a name. A client can work without an `optional` request."""
        self.error, self.error_operation, self.error_at = error, operation, self._shared.now
        self.error_topic = bounded_text(topic, _MAX_NAME) if isinstance(topic, str) else topic
        cause = cause_of(self.identity[0], operation, error)
        if cause is None or optional or self.is_forgotten:
            return
        failures, now = self._shared.with_failures.setdefault(self, {}), self._shared.now
        series = failures.get(cause)
        if series is None or series.has_ended(now):
            series = failures[cause] = FailureSeries(now, now, now)
        series.repeat(now)
        series.operation, series.error, series.topic = operation, error, self.error_topic

    def throttled(self, quota: str, seconds: float) -> None:
        """Record that a request exceeded a rate quota by `seconds`."""
        self.quota, self.throttled_at = quota, self._shared.now
        self.throttled_seconds += seconds

    def replied(self, operation: str, address: str, request: Any, payload: memoryview, reply: Reply[Any]) -> None:
        """Count the transfers and errors in the reply to a native request. Never raises."""
        try:
            self._count_reply(operation, address, request, payload, reply)
        except Exception:  # a bug here must not report a stored write as failed
            _log.exception("cannot count a %s request for the list of clients", operation)

    def _count_reply(self, operation: str, address: str, request: Any, payload: memoryview, reply: Reply[Any]) -> None:
        response = reply.message
        if isinstance(response, ProduceResponse):
            self._produced(address, request, payload, response)
        elif isinstance(response, (FetchResponse, ShareFetchResponse, LookupResponse)):
            results: list[Any] = response.partitions
            for result in results:
                if result.size:
                    self.count(self.reads, result.topic_id, address, result.size, 0)
                elif result.error:
                    # Monitors sample records without waiting, and need no permission to read.
                    is_sample = isinstance(request, FetchRequest) and not request.max_wait_ms
                    self.failed(operation, error_name(result.error), result.topic_id, optional=is_sample)
        elif (failure := _first_failure(response)) is not None:
            topic = getattr(failure, "name", None) or getattr(failure, "topic_id", None)
            self.failed(operation, error_name(failure.error), topic)
        elif isinstance(request, ExportRecordsRequest) and (size := sum(map(len, reply.payload))):
            self.count(self.reads, request.topic_id, address, size, 0)
        elif isinstance(request, RestoreRecordsRequest) and len(payload):
            self.count(self.writes, request.topic_id, address, len(payload), records_in(payload))

    def _produced(self, address: str, request: ProduceRequest, payload: memoryview, response: ProduceResponse) -> None:
        position, sent = 0, request.partitions
        for number, result in enumerate(response.partitions):
            size = sent[number].size
            if result.error:
                self.failed("produce", error_name(result.error), result.topic_id)
            elif result.offsets:  # other producers' records lie between these batches
                self.count(self.writes, result.topic_id, address, size, records_in(payload[position : position + size]))
            else:
                self.count(self.writes, result.topic_id, address, size, result.next_offset - result.base_offset)
            position += size


def _first_failure(response: Any) -> Result | None:
    if isinstance(response, Result) and response.error:
        return response
    items = getattr(response, "partitions", None) or getattr(response, "topics", None)
    if isinstance(items, list):
        for item in items:
            if isinstance(item, Result) and item.error:
                return item
    return None


def records_in(batches: Buffer) -> int:
    """Count the records of batches by their headers. Invalid batches have none."""
    run = scan_run(batches)
    return run.records if run.size == len(batches) else 0


def bounded_text(text: str, length: int) -> str:
    """Shorten a client's text, and replace what is not valid in UTF-8."""
    return text[:length] if text.isascii() else text[:length].encode("utf-8", "replace").decode()
