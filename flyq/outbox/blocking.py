"""Decides which rows wait behind a failure, and when they are retried. No I/O.

The relay goes through the table in *passes*, in id order. Blocks are lifted only between passes, so a row never
overtakes an earlier one that its pass has skipped.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from typing import Literal, NamedTuple, TypeAlias

from flyq.client.partitioner import Partitioner
from flyq.outbox.rows import MAX_LISTED_KEY_BYTES, Row, RowInfo, TopicKey

RETRY_SECONDS = 10.0
PARTITION_RETRY_SECONDS = 1.0
MAX_BLOCKED_ROWS = 10_000
"""Bounds the relay's memory. A further rejected row blocks its whole topic."""
MIN_RETRIED_ROWS = 20
"""The rejected rows that one pass retries. The number doubles while they succeed."""
_MAX_FILTERED = 50
"""The number of topics, and of keys, that a query excludes. The relay skips the other blocked rows itself."""
_DELAY_FACTOR = 4
"""A retry waits this many times as long as the failures took, so that healthy rows get most of the time."""
_MAX_DELAY_SECONDS = 60.0
_MAX_REASON_LENGTH = 300

Scope: TypeAlias = Literal["row", "key", "partition", "topic"]
_Target: TypeAlias = tuple[str, Scope, object]
"""A topic, a scope, and the row id, key or partition number."""


class BlockedRow(NamedTuple):
    """A row that cannot be published. The later rows of its `scope` wait for it."""

    id: int
    topic: str
    scope: Scope
    reason: str


class _Outage(NamedTuple):
    """A topic's unavailable partitions. The mapping of its keys is fixed, even if partitions are added meanwhile."""

    partitioner: Partitioner
    partition_count: int
    reasons: dict[int, str]


class Blocking:
    def __init__(self) -> None:
        self._blocked: dict[_Target, BlockedRow] = {}
        self._retried: dict[_Target, BlockedRow] = {}
        """Blocks that this pass has lifted. They are reported until it ends."""
        self._due: dict[_Target, float] = {}
        """When to retry each rejected row, earliest first."""
        self._outages: dict[str, _Outage] = {}
        self._unreported: list[BlockedRow] = []
        self._retry_at = 0.0
        self._failure_seconds = 0.0
        self._retry_count = MIN_RETRIED_ROWS

    @property
    def rows(self) -> list[BlockedRow]:
        return sorted((self._retried | self._blocked).values())

    def take_new(self) -> list[BlockedRow]:
        """Return the rows that have become blocked since the last call."""
        rows, self._unreported = self._unreported, []
        return rows

    def begin_pass(self, now: float) -> None:
        if now < self._retry_at:
            return
        self._retry_at = now + PARTITION_RETRY_SECONDS
        self._outages.clear()
        due = [target for target, at in self._due.items() if at <= now][: self._retry_count]
        for target in (*due, *(target for target in self._blocked if target[1] == "partition")):
            self._due.pop(target, None)
            self._retried[target] = self._blocked.pop(target)
        if due:
            self._retry_count = min(MAX_BLOCKED_ROWS, 2 * self._retry_count)

    def end_pass(self, now: float) -> None:
        self._retried.clear()
        delay = min(_MAX_DELAY_SECONDS, _DELAY_FACTOR * self._failure_seconds)
        self._retry_at, self._failure_seconds = max(self._retry_at, now + delay), 0.0

    def add_failure_time(self, seconds: float) -> None:
        self._failure_seconds += seconds

    def reject(self, row: Row, reason: str, now: float, *, whole_topic: bool = False) -> None:
        """Block a row and the later rows of its key, or its whole topic."""
        whole_topic = whole_topic or len(self._due) >= MAX_BLOCKED_ROWS
        target: _Target = (row.topic, "topic", None) if whole_topic else _own_target(row)
        self._block(target, row.id, reason)
        self._due[target] = now + RETRY_SECONDS
        self._retry_count = MIN_RETRIED_ROWS

    def set_unavailable(self, topic: str, reasons: Mapping[int, str], partitioner: Partitioner, count: int) -> None:
        """Block the rows whose keys belong to these partitions of a topic with `count` partitions."""
        self._outages.setdefault(topic, _Outage(partitioner, count, {})).reasons.update(reasons)

    def admits(self, row: Row | RowInfo) -> bool:
        """Return whether a row may be published. A `RowInfo` may lack its key, so the `Row` must be checked too."""
        if not self._blocked and not self._outages:
            return True
        if (row.topic, "topic", None) in self._blocked:
            return False
        if (first := self._blocked.get(_own_target(row))) is not None and first.id <= row.id:
            return False
        if (partition := self.partition(row)) is None:
            return True
        reason = self._outages[row.topic].reasons.get(partition)
        target: _Target = (row.topic, "partition", partition)
        if reason is not None and target not in self._blocked:
            self._block(target, row.id, reason)
        return reason is None

    def partition(self, row: Row | RowInfo) -> int | None:
        """Return a row's partition, or None to let the producer choose. Keyless rows avoid unavailable partitions."""
        if (outage := self._outages.get(row.topic)) is None:
            return None
        count = outage.partition_count
        if row.key is not None:
            return outage.partitioner.for_key(row.key, count)
        numbers = ((row.id + step) % count for step in range(count))
        return next((number for number in numbers if number not in outage.reasons), 0)

    def filters(self) -> tuple[list[str], list[TopicKey]]:
        """Return topics and keys whose remaining rows are all blocked, for the database to skip."""
        topics = {
            topic
            for topic, scope, _ in self._blocked
            if scope == "topic"
            or (scope == "partition" and len(self._outages[topic].reasons) == self._outages[topic].partition_count)
        }
        keys: list[TopicKey] = [(topic, key) for topic, _, key in self._blocked if isinstance(key, bytes)]
        return sorted(topics)[:_MAX_FILTERED], keys[:_MAX_FILTERED]

    def _block(self, target: _Target, row_id: int, reason: str) -> None:
        self._blocked[target] = row = BlockedRow(row_id, target[0], target[1], reason[:_MAX_REASON_LENGTH])
        if target not in self._retried or self._retried[target].id != row_id:
            self._unreported.append(row)


def _own_target(row: Row | RowInfo) -> _Target:
    if row.key is None:
        return row.topic, "row", row.id
    return row.topic, "key", row.key if len(row.key) <= MAX_LISTED_KEY_BYTES else hashlib.sha256(row.key).hexdigest()
