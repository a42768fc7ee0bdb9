"""Decides how many rows the relay reads next, and which ones wait behind a row that the broker rejected."""

from __future__ import annotations

from flyq.outbox.rows import Row, TopicKey

MAX_ROWS = 400
"""Deleting a batch takes two SQL parameters per row, and some SQLite builds allow only 999."""
MAX_BLOCKED_KEYS = 50
RETRY_SECONDS = 10.0
_TARGET_SECONDS = 2.0
"""Batches grow only while they take less, so that a quota or a slow link cannot make a transaction time out."""


class Batching:
    def __init__(self) -> None:
        self.limit = 1
        self.blocked_topics: set[str] = set()
        self.blocked_keys: set[TopicKey] = set()
        self._retry_at = 0.0

    def committed(self, count: int, seconds: float) -> None:
        if seconds > 2 * _TARGET_SECONDS:
            self.limit = max(1, count // 2)
        elif seconds < _TARGET_SECONDS:
            self.limit = min(MAX_ROWS, max(self.limit, 2 * count))

    def aborted(self) -> None:
        """Continue with single rows, to find the one that failed."""
        self.limit = 1

    def block(self, row: Row, now: float, *, whole_topic: bool) -> None:
        """Make the later rows of a rejected row's key, or of its topic, wait for it."""
        if whole_topic or len(self.blocked_keys) >= MAX_BLOCKED_KEYS:
            self.blocked_topics.add(row.topic)
        else:
            self.blocked_keys.add((row.topic, row.key))
        self._retry_at = now + RETRY_SECONDS

    def unblock_due(self, now: float) -> None:
        if now >= self._retry_at:
            self.blocked_topics.clear()
            self.blocked_keys.clear()
