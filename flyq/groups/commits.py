"""Batch a broker's offset commits into metadata commands, without I/O (O1).

Commits wait only while another command is in flight, and not once the batch is full. A malformed commit is rejected
before batching; individual partitions are validated when the command is applied.

Release builds compile this module with mypyc; see CONTRIBUTING.md for the rules.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple, TypeAlias

import msgspec

from flyq.groups.members import Token
from flyq.metadata.commands.field_types import MAX_ID
from flyq.metadata.commands.group_commands import Commit, CommitKafkaOffsets, CommitOffsets, KafkaCommit
from flyq.model.errors import BrokerBusy, FlyqError, InvalidRequest, OutcomeUnknown, error_from_code
from flyq.model.limits import MAX_COMMAND_BYTES, MAX_PARTITIONS_PER_TOPIC

BUSY_LINGER_SECONDS: Final = 0.018
"""The maximum wait while a command is in flight (O1). The waiting commits are sent in the next command."""
MAX_ENTRIES_PER_COMMAND: Final = 500
"""Maximum offsets per command, unless a single commit has more."""
MAX_COMMIT_BYTES_PER_COMMAND: Final = MAX_COMMAND_BYTES // 4
MAX_PENDING_BYTES: Final = 8 * MAX_COMMAND_BYTES
"""Limit on commits that are queued or in flight. Further ones fail with `BrokerBusy`."""
ENTRY_BYTES: Final = 64
"""Upper bound for the encoded size of a commit or of one of its offsets, without the variable-length fields."""

AnyCommit: TypeAlias = Commit | KafkaCommit
_DECODERS: Final[dict[type, msgspec.msgpack.Decoder[Any]]] = {
    kind: msgspec.msgpack.Decoder(kind) for kind in (Commit, KafkaCommit)
}


class Batch(NamedTuple):
    """A command to propose. Pass `number` to `done` or `failed` with its outcome."""

    number: int
    command: CommitOffsets | CommitKafkaOffsets


class PartitionOutcome:
    """The result for one partition of a commit.

    `entry_index` is the Raft index at which the partition's current offset was committed, or 0 if there is none.
    """

    __slots__ = ("entry_index", "error")

    def __init__(self, error: FlyqError | None, entry_index: int) -> None:
        self.error = error
        self.entry_index = entry_index


class CommitResult:
    """The result of one commit: an outcome per partition, or an error for the whole commit.

    `token` is the caller's identifier for the request, as passed to `CommitQueue.add`.
    """

    __slots__ = ("error", "outcomes", "token")

    def __init__(self, token: Token, outcomes: Sequence[PartitionOutcome], error: FlyqError | None = None) -> None:
        self.token = token
        self.outcomes = outcomes
        self.error = error


class CommitQueue:
    """Batches commits from either FlyQ clients or Kafka clients. `command` builds a metadata command from a batch."""

    def __init__(self, command: Callable[[list[Any]], CommitOffsets | CommitKafkaOffsets] = CommitOffsets) -> None:
        self._command = command
        self._number = 0
        self._pending_bytes = 0
        self._in_flight: dict[int, tuple[list[tuple[Token, AnyCommit]], int]] = {}
        self._reset_queue()

    def _reset_queue(self) -> None:
        self._waiting: list[tuple[Token, AnyCommit, int]] = []  # with the commit's size
        self._entries = self._bytes = 0
        self._first_queued_at: float | None = None

    @property
    def next_due(self) -> float | None:
        """When queued commits are due, or None if there are none. `add`, `done` and `failed` can move it earlier."""
        if (
            self._first_queued_at is None
            or not self._in_flight
            or self._entries >= MAX_ENTRIES_PER_COMMAND
            or self._bytes >= MAX_COMMIT_BYTES_PER_COMMAND
        ):
            return self._first_queued_at
        return self._first_queued_at + BUSY_LINGER_SECONDS

    def add(self, token: Token, commit: AnyCommit, now: float) -> None:
        """Queue a commit. Raises `BrokerBusy`, or `InvalidRequest` if it is too large or has a value out of range."""
        _check(commit)
        size = _size(commit)
        if size > MAX_COMMAND_BYTES - 1024:
            raise InvalidRequest(f"a commit of {size} bytes is too large; commit fewer partitions at once")
        if self._pending_bytes + size > MAX_PENDING_BYTES:
            raise BrokerBusy("too many commits are in flight; retry with backoff")
        self._waiting.append((token, commit, size))
        self._entries += len(commit.offsets)
        self._bytes += size
        self._pending_bytes += size
        if self._first_queued_at is None:
            self._first_queued_at = now

    def take(self, now: float) -> list[Batch]:
        """Return the commands that are due."""
        due = self.next_due
        if due is None or now < due:
            return []
        batches = []
        commits: list[tuple[Token, AnyCommit]] = []
        entries = size = 0
        for token, commit, commit_size in self._waiting:
            if commits and (
                entries + len(commit.offsets) > MAX_ENTRIES_PER_COMMAND
                or size + commit_size > MAX_COMMIT_BYTES_PER_COMMAND
            ):
                batches.append(self._start_batch(commits, size))
                commits, entries, size = [], 0, 0
            commits.append((token, commit))
            entries, size = entries + len(commit.offsets), size + commit_size
        batches.append(self._start_batch(commits, size))
        self._reset_queue()
        return batches

    def _start_batch(self, commits: list[tuple[Token, AnyCommit]], size: int) -> Batch:
        self._number += 1
        self._in_flight[self._number] = commits, size
        return Batch(self._number, self._command([commit for _, commit in commits]))

    def done(self, number: int, results: Sequence[Sequence[Sequence[int]]]) -> list[CommitResult]:
        """Complete the commits of an applied command, using the `results` from its reply.

        `results` has a list for each commit, with a pair of error code and `entry_index` for each partition.
        """
        commits, size = self._in_flight.pop(number)
        self._pending_bytes -= size
        completed = []
        for (token, _), commit_results in zip(commits, results, strict=True):
            outcomes = []
            for code, index in commit_results:
                outcomes.append(PartitionOutcome(error_from_code(code, "") if code else None, index))
            completed.append(CommitResult(token, outcomes))
        return completed

    def failed(self, number: int, error: FlyqError) -> list[CommitResult]:
        """Fail the commits of a command that was rejected or has an unknown outcome. They are safe to retry (O1)."""
        commits, size = self._in_flight.pop(number)
        self._pending_bytes -= size
        return [CommitResult(token, (), error) for token, _ in commits]

    def fail_all(self) -> list[CommitResult]:
        """Fail all pending commits because the broker is stopping."""
        error = OutcomeUnknown("the broker is stopping; retry the commit on another broker with the same epoch and seq")
        tokens = [token for commits, _ in self._in_flight.values() for token, _ in commits]
        tokens += [token for token, _, _ in self._waiting]
        self._in_flight.clear()
        self._pending_bytes = 0
        self._reset_queue()
        return [CommitResult(token, (), error) for token in tokens]


def _check(commit: AnyCommit) -> None:
    """Reject an out-of-range value before it can invalidate a whole command, which also has other clients' commits."""
    try:
        _DECODERS[type(commit)].decode(msgspec.msgpack.encode(commit))
    except (msgspec.ValidationError, OverflowError) as error:
        raise InvalidRequest(
            f"a commit has a value out of range ({str(error)[:200]}); topic ids are 1 or more, partitions below "
            f"{MAX_PARTITIONS_PER_TOPIC}, offsets and indexes at most {MAX_ID}"
        ) from None


def _size(commit: AnyCommit) -> int:
    """Return an upper bound for the commit's encoded size."""
    size = len(commit.group) + len(commit.member) + ENTRY_BYTES
    if isinstance(commit, KafkaCommit) and commit.instance:
        size += len(commit.instance)
    for offset in commit.offsets:
        size += ENTRY_BYTES + len(offset.metadata)
    return size
