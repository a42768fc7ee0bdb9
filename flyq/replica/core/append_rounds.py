"""Decide when a busy broker appends its small requests together, in rounds (L15).

Most of the cost of a small request is for its append: a write, a flush, pushes and acks. While a round is open, new
requests wait, and those of all partitions are appended at its end. This changes only the time of an append.

Release builds compile this module with mypyc; see CONTRIBUTING.md for the rules.
"""

from __future__ import annotations

from math import inf
from typing import Final

from flyq.model.ids import PartitionId
from flyq.model.returning_clients import ENOUGH_FRACTION, ReturningClients

BUSY_REQUESTS: Final = 20
"""A round opens with this many uncommitted requests. Fewer are usually spread over too many partitions to share a
write, so waiting would save them little. This is an estimate; nothing depends on the exact number."""
BUSY_PARTITION_REQUESTS: Final = 8
"""Fewer suffice in one partition, because all of them share one write and one push."""
SLOW_DISK_REQUESTS: Final = 3
"""Fewer still suffice on a slow disk without followers, where a request waits for the running flush anyway. One or two
producers stay out of rounds."""
SLOW_COMMIT_SECONDS: Final = 0.0015
"""From this commit time, a round can wait for its producers. Any arrival counts as a return, and with a shorter commit
time, a steady rate would bring `ENOUGH_FRACTION` of a round within `MIN_WINDOW_SECONDS`."""
MAX_ROUND_SECONDS: Final = 0.05
"""The limit while no commit time is known, or all are long. It covers several flushes of a hard disk."""
ROUND_COMMIT_TIMES: Final = 3
"""A round lasts at most this many commit times. One is for the round's own requests, and the rest for the producers
that they answer, which often come back through another broker's round."""
COLLECT_ITERATIONS: Final = 4
COLLECT_SECONDS: Final = 0.005
"""Without followers, a round collects in place of the append journal, and for as long as that would (S9)."""

# The states of `AppendRounds`, in their order. They are integers because every request reads the state.
_IDLE: Final = 0
"""Requests are appended at once."""
_OPENING: Final = 1
"""The broker is busy. The round opens with the next `advance`, so that it has all requests of this loop iteration."""
_COMMITTING: Final = 2
"""New requests wait, while the round's own requests commit."""
_GATHERING: Final = 3
"""The round has committed, and waits for further requests."""
_COLLECTING: Final = 4
"""The round takes in the requests that the event loop is about to read. Only rounds without followers do."""


class AppendRounds:
    """The rounds of one broker. Call `advance` once in a loop iteration, when `due_at` has come.

    A round opens when `busy_requests` small requests are uncommitted, or `busy_partition_requests` of one partition.
    Only requests that were appended since the previous round count, so those of a stalled partition count once.
    """

    def __init__(self, busy_requests: int, busy_partition_requests: int) -> None:
        self.number = 0
        """How many rounds have ended."""
        self.due_at = inf
        """When `advance` must be called next: `-inf` for the next loop iteration, and `inf` for never."""
        self.has_followers = False
        """Whether a partition with followers has appended since the previous round."""
        self._busy_requests = busy_requests
        self._busy_partition_requests = busy_partition_requests
        self._state = _IDLE
        self._uncommitted = 0
        self._commit_seconds = 0.0
        """The commit time of the latest append to commit."""
        self._returning = ReturningClients()
        # The rest describes the open round.
        self._waiting: dict[PartitionId, None] = {}
        self._size = 0
        """The requests that were uncommitted when it opened."""
        self._arrivals = 0
        self._opened_at = 0.0
        self._deadline = 0.0
        """When it stops waiting for commits and arrivals."""
        self._collect_until = 0.0
        self._collect_iterations = 0

    @property
    def is_open(self) -> bool:
        """Whether small requests wait for the end of a round."""
        return self._state >= _COMMITTING

    def arrived(self, now: float) -> None:
        """Count a new small request."""
        if now < self._returning.window_end:
            self._returning.returned()
        self._arrivals += 1
        if self._state == _GATHERING:
            self.due_at = self._gathering_end()

    def wait(self, partition: PartitionId, commit_seconds: float) -> None:
        """Let a partition's requests wait for the open round. `commit_seconds` is its latest commit time."""
        self._waiting[partition] = None
        self._limit(commit_seconds)

    def measured(self, commit_seconds: float) -> None:
        """Note the commit time of an append."""
        self._commit_seconds = commit_seconds
        if self._state >= _COMMITTING:
            self._limit(commit_seconds)

    def _limit(self, commit_seconds: float) -> None:
        """Limit the open round by a partition's commit time, so that a slower partition cannot prolong it."""
        deadline = self._opened_at + commit_seconds * ROUND_COMMIT_TIMES
        if deadline < self._deadline:
            self._deadline = deadline
            self.due_at = min(self.due_at, deadline)

    def appended(self, requests: int, in_partition: int, has_followers: bool) -> None:
        """Count small requests that await their commit. `in_partition` includes those of earlier appends."""
        self._uncommitted += requests
        self.has_followers |= has_followers
        if self._state == _IDLE and self._is_busy(in_partition):
            self._state = _OPENING
            self.due_at = -inf

    def _is_busy(self, in_partition: int) -> bool:
        has_slow_disk = self._commit_seconds >= SLOW_COMMIT_SECONDS and not self.has_followers
        return (
            self._uncommitted >= self._busy_requests
            or (has_slow_disk and self._uncommitted >= SLOW_DISK_REQUESTS)
            or min(self._uncommitted, in_partition) >= self._busy_partition_requests
        )

    def completed(self, requests: int, number: int) -> None:
        """Stop counting requests that have committed or failed. `number` is its value at their append."""
        if number != self.number:
            return
        self._uncommitted -= requests
        # Without followers, any commit means that a flush has ended. The waiting requests must not miss the next one.
        if self._state == _COMMITTING and (self._has_committed() if self.has_followers else self._committed() > 0):
            self.due_at = -inf

    def _committed(self) -> int:
        return self._size - self._uncommitted

    def _has_committed(self) -> bool:
        return self._committed() >= self._size * ENOUGH_FRACTION

    def _gathering_end(self) -> float:
        """Return when the committed round stops waiting, unless further requests arrive."""
        if self.has_followers and self._arrivals < self._size * ENOUGH_FRACTION:
            return self._deadline
        return min(self._returning.wait_until, self._deadline)

    def advance(self, now: float) -> list[PartitionId]:
        """Move on to the next state if that is due. Return the partitions that must now append their requests."""
        if now < self.due_at:
            return []
        if self._state == _OPENING:
            self._open(now)
            return []
        if self._state == _COMMITTING and self._has_committed():
            self._begin_gathering(now)
            if now < self.due_at:
                return []
        if self._state == _GATHERING and not self.has_followers:
            self._begin_collecting(now)
        if self._state == _COLLECTING and self._collect_iterations < COLLECT_ITERATIONS and now < self._collect_until:
            self._collect_iterations += 1  # an idle event loop needs only microseconds for these
            return []
        return self._end()

    def _open(self, now: float) -> None:
        if not self._uncommitted:  # the requests have committed or failed meanwhile
            self._state = _IDLE
            self.due_at = inf
            return
        self._state = _COMMITTING
        self._size = self._uncommitted
        self._arrivals = 0
        self._opened_at = now
        self._deadline = now + MAX_ROUND_SECONDS
        self.due_at = self._deadline

    def _begin_gathering(self, now: float) -> None:
        self._state = _GATHERING
        if self._commit_seconds >= SLOW_COMMIT_SECONDS:
            self._returning.answered(self._committed(), self._commit_seconds, now)
        self.due_at = self._gathering_end()

    def _begin_collecting(self, now: float) -> None:
        self._state = _COLLECTING
        self._collect_until = now + COLLECT_SECONDS
        self._collect_iterations = 0
        self.due_at = -inf

    def _end(self) -> list[PartitionId]:
        waiting = list(self._waiting)
        self._waiting.clear()
        self._state = _IDLE
        self._uncommitted = 0
        self.number += 1
        self.has_followers = False
        self.due_at = inf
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
        self._rounds.wait(self._partition, self._commit_seconds)

    def appended(self, requests: int, end_offset: int, has_followers: bool, now: float) -> None:
        """Count small requests that commit with the offsets below `end_offset`."""
        self._appends.append(_Append(end_offset, requests, self._rounds.number, now))
        self._uncommitted += requests
        self._rounds.appended(requests, self._uncommitted, has_followers)

    def committed_up_to(self, offset: int, now: float) -> None:
        """Note that the offsets below `offset` have committed."""
        while self._appends and self._appends[0].end_offset <= offset:
            self._commit_seconds = now - self._complete_first().time
            self._rounds.measured(self._commit_seconds)

    def end(self) -> None:
        """Stop counting this leader's requests, because they have failed."""
        while self._appends:
            self._complete_first()

    def _complete_first(self) -> _Append:
        append = self._appends.pop(0)
        self._uncommitted -= append.requests
        self._rounds.completed(append.requests, append.round_number)
        return append
