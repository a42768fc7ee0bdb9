"""Decide when a busy broker appends its small requests together, in rounds (L15).

Most of the cost of a small request is for its append: a write, a flush, pushes and acks. While a round is open, new
requests wait, and those of all partitions are appended at its end. This changes only the time of an append.

Release builds compile this module with mypyc; see CONTRIBUTING.md for the rules.
"""

from __future__ import annotations

from math import inf
from typing import Final

from flyq.model.ids import PartitionId

MAX_ROUND_SECONDS: Final = 0.05
ROUND_COMMIT_TIMES: Final = 3
"""A round lasts at most this many commit times. One is for the round's own requests, and the rest for the producers
that they answer, which often come back through another broker's round."""
MOST: Final = 0.75
"""The share of a round's requests that stands for all of them, so that a few slow ones do not prolong it."""
COLLECT_ITERATIONS: Final = 4
COLLECT_SECONDS: Final = 0.005
"""Without followers, a committed round stays open only as long as the append journal would collect entries (S9)."""


class AppendRounds:
    """The rounds of one broker. Call `advance` once in a loop iteration, when `due_at` has come.

    A round opens when `busy_requests` small requests are uncommitted, or `busy_partition_requests` of one partition.
    Only requests that were appended since the previous round count, so those of a stalled partition count once.
    """

    def __init__(self, busy_requests: int, busy_partition_requests: int) -> None:
        self.number = 0
        """How many rounds have ended."""
        self.due_at = inf
        self.has_followers = False
        """Whether a partition with followers has appended since the previous round."""
        self._busy_requests = busy_requests
        self._busy_partition_requests = busy_partition_requests
        self._uncommitted = 0
        self._waiting: dict[PartitionId, None] = {}
        # The rest describes the open round. Its size is 0 if there is none.
        self._size = self._arrived = self._iterations = 0
        self._opened_at = self._collect_until = -inf

    @property
    def is_open(self) -> bool:
        """Whether small requests wait for the end of a round."""
        return self._size > 0

    def arrived(self) -> None:
        """Count a new small request. At a steady rate, enough for the next round arrive while this one commits."""
        if self._size:
            self._arrived += 1
            self._check_progress()

    def wait(self, partition: PartitionId) -> None:
        """Let a partition's requests wait for the open round."""
        self._waiting[partition] = None

    def limit(self, commit_seconds: float) -> None:
        """Limit the open round by a partition's commit time, so that a slower partition cannot prolong it."""
        if self._size:
            self.due_at = min(self.due_at, self._opened_at + commit_seconds * ROUND_COMMIT_TIMES)

    def appended(self, requests: int, in_partition: int, has_followers: bool) -> None:
        """Count small requests that await their commit. `in_partition` includes those of earlier appends."""
        self._uncommitted += requests
        self.has_followers |= has_followers
        if not self._size and (
            self._uncommitted >= self._busy_requests
            or min(self._uncommitted, in_partition) >= self._busy_partition_requests
        ):
            self.due_at = -inf

    def completed(self, requests: int, number: int) -> None:
        """Stop counting requests that have committed or failed. `number` is its value at their append."""
        if number == self.number:
            self._uncommitted -= requests
            if self._size:
                self._check_progress()

    def _check_progress(self) -> None:
        if self.has_followers:
            is_due = self._has_committed() and self._arrived >= self._size * MOST
        else:  # a flush has ended, and the waiting requests must not miss the next one
            is_due = self._uncommitted < self._size
        if is_due:
            self.due_at = -inf

    def _has_committed(self) -> bool:
        return self._size - self._uncommitted >= self._size * MOST

    def advance(self, now: float) -> list[PartitionId]:
        """Open or end a round if that is due. Return the partitions that must now append their requests."""
        if now < self.due_at:
            return []
        if not self._size:
            self._size, self._arrived, self._iterations = self._uncommitted, 0, 0
            self._opened_at, self._collect_until = now, inf
            self.due_at = now + MAX_ROUND_SECONDS if self._size else inf
            return []
        if not self.has_followers and self._has_committed():
            self._collect_until = min(self._collect_until, now + COLLECT_SECONDS)
            if now < self._collect_until and self._iterations < COLLECT_ITERATIONS:
                self._iterations += 1  # an idle event loop needs only microseconds for these
                return []
        waiting, self._waiting = list(self._waiting), {}
        self.number += 1
        self._size = self._uncommitted = 0
        self.due_at, self.has_followers = inf, False
        return waiting


class _Append:
    __slots__ = ("end_offset", "requests", "round_number", "time")

    def __init__(self, end_offset: int, requests: int, round_number: int, time: float) -> None:
        self.end_offset = end_offset
        self.requests = requests
        self.round_number = round_number
        self.time = time


class PartitionRounds:
    """One leader's part in the rounds: its uncommitted appends of small requests, and how long a commit takes."""

    def __init__(self, rounds: AppendRounds, partition: PartitionId) -> None:
        self._rounds = rounds
        self._partition = partition
        self._appends: list[_Append] = []  # an empty deque would take 600 bytes in each idle partition
        self._uncommitted = 0
        self._commit_seconds = inf

    def wait(self) -> None:
        """Let the queued requests wait for the open round to end."""
        self._rounds.wait(self._partition)
        self._rounds.limit(self._commit_seconds)

    def appended(self, requests: int, end_offset: int, has_followers: bool, now: float) -> None:
        """Count small requests that commit with the offsets below `end_offset`."""
        self._appends.append(_Append(end_offset, requests, self._rounds.number, now))
        self._uncommitted += requests
        self._rounds.appended(requests, self._uncommitted, has_followers)

    def committed_up_to(self, offset: int, now: float) -> None:
        """Note that the offsets below `offset` have committed."""
        while self._appends and self._appends[0].end_offset <= offset:
            self._commit_seconds = now - self._complete_first().time
            self._rounds.limit(self._commit_seconds)

    def end(self) -> None:
        """Stop counting this leader's requests, because they have failed."""
        while self._appends:
            self._complete_first()

    def _complete_first(self) -> _Append:
        append = self._appends.pop(0)
        self._uncommitted -= append.requests
        self._rounds.completed(append.requests, append.round_number)
        return append
