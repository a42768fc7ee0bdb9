"""The broker's counters. A cell is one labelled series of a metric. Cells are cached to speed up the hot path.

Release builds compile this module with mypyc; see CONTRIBUTING.md for the rules.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Container
from typing import Final

from flyq.model.messages.broker import ExpiredInfo
from flyq.model.request import StageTimer
from flyq.model.settings.topic_config import TopicConfig
from flyq.records.header import BatchHeader
from flyq.telemetry.catalogue import registration_args
from flyq.telemetry.cells import Cell, HistogramCell
from flyq.telemetry.metrics import Metrics

_MAX_EXPIRED_TOPICS: Final = 100


class TopicCells:
    """Traffic of one topic."""

    __slots__ = ("expired_at_ms", "expired_records", "received_bytes", "received_records", "sent_bytes")

    def __init__(self, received_bytes: Cell, received_records: Cell, sent_bytes: Cell) -> None:
        self.received_bytes = received_bytes
        self.received_records = received_records
        self.sent_bytes = sent_bytes
        self.expired_records = 0
        """Records that were older than `retention.ms` when they arrived."""
        self.expired_at_ms = 0
        """When the latest of those records arrived."""

    def received(self, config: TopicConfig, size: int, batches: list[tuple[int, BatchHeader]], now_ms: int) -> None:
        """Count produced batches of `size` bytes in total."""
        self.received_bytes.value += size
        for _, header in batches:
            self.received_records.value += header.record_count
            if header.max_timestamp < now_ms - config.retention_ms and config.expiry_ms is not None:
                self.expired_records += header.record_count
                self.expired_at_ms = now_ms


class BrokerMetrics:
    """Metrics that are counted as events occur. Those computed at scrape time are in `flyq.broker.monitoring`."""

    def __init__(self, metrics: Metrics) -> None:
        self.metrics = metrics
        self._requests = metrics.counter(*registration_args("flyq_requests_total"))
        self._durations = metrics.histogram(*registration_args("flyq_request_duration_seconds"))
        self._received_bytes = metrics.counter(*registration_args("flyq_topic_received_bytes_total"))
        self._received_records = metrics.counter(*registration_args("flyq_topic_received_records_total"))
        self._sent_bytes = metrics.counter(*registration_args("flyq_topic_sent_bytes_total"))
        self._item_errors = metrics.counter(*registration_args("flyq_request_item_errors_total"))
        self._forwarded = metrics.counter(*registration_args("flyq_forwarded_requests_total"))
        self._validator_refusals = metrics.counter(*registration_args("flyq_validator_refusals_total"))
        self._audit_lost = metrics.counter(*registration_args("flyq_audit_lost_total")).cell()
        self.logins = metrics.counter(*registration_args("flyq_logins_total"))
        for outcome in ("ok", "previous_password", "refused", "paused"):
            self.logins.cell(outcome)  # export 0 from the start, so that the first login shows as an increase
        self.corrupt_batches = metrics.counter(*registration_args("flyq_corrupt_batches_total")).cell()
        self.follower_sent_bytes = metrics.counter(*registration_args("flyq_follower_sent_bytes_total")).cell()
        self.fetch_sessions = metrics.gauge(*registration_args("flyq_fetch_sessions")).cell()
        self.fetch_session_partitions = metrics.gauge(*registration_args("flyq_fetch_session_partitions")).cell()
        self.fetch_sessions_evicted = metrics.counter(*registration_args("flyq_fetch_sessions_evicted_total")).cell()
        self.fetch_sessions_declined = metrics.counter(*registration_args("flyq_fetch_sessions_declined_total")).cell()
        self.fsync = metrics.histogram(*registration_args("flyq_log_fsync_duration_seconds")).cell()
        self.journal_fsync = metrics.histogram(*registration_args("flyq_raft_journal_fsync_duration_seconds")).cell()
        self.loop_lag = metrics.histogram(*registration_args("flyq_event_loop_lag_seconds")).cell()
        pauses = metrics.histogram(*registration_args("flyq_gc_pause_seconds"))
        self.gc_pauses = [pauses.cell(str(generation)) for generation in range(3)]
        self._topics: dict[str, TopicCells] = {}
        self._by_api: dict[tuple[str, int], tuple[Cell, HistogramCell]] = {}

    def topic(self, name: str) -> TopicCells:
        """Return a topic's cells, creating them if needed. The caller must have checked that the topic exists."""
        cells = self._topics.get(name)
        if cells is None:
            cells = self._topics[name] = TopicCells(
                self._received_bytes.cell(name), self._received_records.cell(name), self._sent_bytes.cell(name)
            )
        return cells

    def topics_with_expired_records(self) -> list[ExpiredInfo]:
        """Return the topics that have received records older than their `retention.ms`, most recent arrival first."""
        found = [
            ExpiredInfo(name, cells.expired_records, cells.expired_at_ms)
            for name, cells in self._topics.items()
            if cells.expired_records
        ]
        return sorted(found, key=lambda info: -info.last_ms)[:_MAX_EXPIRED_TOPICS]

    def forget_topic(self, name: str) -> None:
        if self._topics.pop(name, None) is not None:
            for family in (self._received_bytes, self._received_records, self._sent_bytes):
                family.drop(name)
        for topic, rule in [labels for labels, _ in self._validator_refusals.snapshot().samples]:
            if topic == name:
                self._validator_refusals.drop(topic, rule)

    def forget_topics_except(self, names: Container[str]) -> None:
        """Drop the metrics of topics that are not in `names`. They were deleted, possibly through another broker."""
        for name in [name for name in self._topics if name not in names]:
            self.forget_topic(name)

    def request(self, api: str, seconds: float, error: int, stages: StageTimer | None = None) -> None:
        """Count a finished request. `error` is its error code, or 0 on success."""
        cells = self._by_api.get((api, error))
        if cells is None:
            cells = self._requests.cell(api, str(error)), self._durations.cell(api, "total")
            self._by_api[api, error] = cells
        cells[0].value += 1
        cells[1].observe(seconds)
        if stages is not None:
            for stage, spent in stages.seconds.items():
                self._durations.cell(api, stage).observe(spent)

    def item_error(self, api: str, error: int) -> None:
        """Count an error that a response reports for one item, such as a topic or partition."""
        self._item_errors.cell(api, str(error)).value += 1

    def forwarded(self, api: str, error: int) -> None:
        """Count a request forwarded to a partition leader. `error` is 0 if the call succeeded."""
        self._forwarded.cell(api, str(error)).value += 1

    def login(self, outcome: str, remote: str, name: str) -> None:
        """Count a login: `ok`, `previous_password`, `refused`, or `paused` after too many failures."""
        self.logins.cell(outcome).value += 1

    def validator_refusal(self, topic: str, rule: str) -> None:
        """Count a batch that the topic's validator `rule` rejected."""
        self.topic(topic)  # registers the topic, so that `forget_topics_except` drops this counter once it is deleted
        self._validator_refusals.cell(topic, rule).value += 1

    def audit_lost(self, count: int) -> None:
        """Count events that were dropped from the audit log."""
        self._audit_lost.value += count

    def errors(self) -> Counter[int]:
        """Return the number of errors by code, for both whole requests and individual items."""
        found: Counter[int] = Counter()
        for family in (self._requests, self._item_errors):
            for (_, error), number in family.snapshot().samples:
                found[int(error)] += int(number)
        return found
