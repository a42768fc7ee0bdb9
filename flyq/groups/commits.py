"""Batch a broker's offset commits into metadata commands, without I/O (O1).

Commits wait while another command is in flight, and briefly for the clients that it has answered, but not once the
batch is full. A malformed commit is rejected before batching; individual partitions are validated when the command is
applied.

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
from flyq.model.returning_clients import ReturningClients

BUSY_LINGER_SECONDS: Final = 0.018
"""The maximum wait for a command (O1). It exceeds a flush of most disks, so commands overlap only if one is slow."""
MAX_ENTRIES_PER_COMMAND: Final = 500
"""Maximum offsets per command, unless a single commit has more. Applying a command blocks each broker's event loop."""
MAX_COMMIT_BYTES_PER_COMMAND: Final = MAX_COMMAND_BYTES // 4
"""Maximum bytes per command, unless a single commit has more."""
MAX_COMMIT_BYTES: Final = MAX_COMMAND_BYTES - 1024
"""The largest commit. The rest of a command is left for its own fields."""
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


class _Commits:
    """The commits of one command, with their tokens. `entries` counts their offsets, and `size` their bytes."""

    __slots__ = ("commits", "entries", "proposed_at", "size", "tokens")

    def __init__(self) -> None:
        self.tokens: list[Token] = []
        self.commits: list[AnyCommit] = []
        self.entries = 0
        self.size = 0
        self.proposed_at = 0.0


class CommitQueue:
    """Batches commits from either FlyQ clients or Kafka clients. `command` builds a metadata command from a batch."""

    def __init__(self, command: Callable[[list[Any]], CommitOffsets | CommitKafkaOffsets] = CommitOffsets) -> None:
        self._command = command
        self._number = 0
        self._pending_bytes = 0
        self._waiting: list[_Commits] = []
        """The next commands. All but the last are full."""
        self._first_queued_at = 0.0
        self._in_flight: dict[int, _Commits] = {}
        self._returning = ReturningClients()
        self._answered: set[tuple[bytes, bytes]] = set()
        """The group and member id of each client that the latest command has answered, until it commits again."""

    @property
    def next_due(self) -> float | None:
        """When queued commits are due, or None if there are none. `add`, `done` and `failed` can move it earlier."""
        if not self._waiting:
            return None
        first = self._waiting[0]
        if (
            len(self._waiting) > 1
            or first.entries >= MAX_ENTRIES_PER_COMMAND
            or first.size >= MAX_COMMIT_BYTES_PER_COMMAND
        ):
            return self._first_queued_at
        latest = self._first_queued_at + BUSY_LINGER_SECONDS
        if self._in_flight:
            return latest
        return min(max(self._first_queued_at, self._returning.wait_until), latest)

    def add(self, token: Token, commit: AnyCommit, now: float) -> None:
        """Queue a commit. Raises `BrokerBusy`, or `InvalidRequest` if it is too large or has a value out of range."""
        _check(commit)
        size = _size(commit)
        if size > MAX_COMMIT_BYTES:
            raise InvalidRequest(f"a commit of {size} bytes is too large; commit fewer partitions at once")
        if self._pending_bytes + size > MAX_PENDING_BYTES:
            raise BrokerBusy("too many commits are in flight; retry with backoff")
        self._pending_bytes += size

        entries = len(commit.offsets)
        if not self._waiting:
            self._first_queued_at = now
            self._waiting.append(_Commits())
        elif (
            self._waiting[-1].entries + entries > MAX_ENTRIES_PER_COMMAND
            or self._waiting[-1].size + size > MAX_COMMIT_BYTES_PER_COMMAND
        ):
            self._waiting.append(_Commits())
        last = self._waiting[-1]
        last.tokens.append(token)
        last.commits.append(commit)
        last.entries += entries
        last.size += size

        client = (commit.group, commit.member)
        if now < self._returning.window_end and client in self._answered:
            self._answered.remove(client)
            self._returning.returned()

    def take(self, now: float) -> list[Batch]:
        """Return the commands that are due."""
        due = self.next_due
        if due is None or now < due:
            return []
        batches = []
        for commits in self._waiting:
            self._number += 1
            commits.proposed_at = now
            self._in_flight[self._number] = commits
            batches.append(Batch(self._number, self._command(commits.commits)))
        self._waiting.clear()
        return batches

    def done(self, number: int, results: Sequence[Sequence[Sequence[int]]], now: float) -> list[CommitResult]:
        """Complete the commits of an applied command, using the `results` from its reply.

        `results` has a list for each commit, with a pair of error code and `entry_index` for each partition.
        """
        applied = self._in_flight.pop(number)
        self._pending_bytes -= applied.size
        self._answered.clear()
        completed = []
        for token, commit, commit_results in zip(applied.tokens, applied.commits, results, strict=True):
            self._answered.add((commit.group, commit.member))
            outcomes = []
            for code, index in commit_results:
                error = error_from_code(code, "") if code else None
                outcomes.append(PartitionOutcome(error, index))
            completed.append(CommitResult(token, outcomes))
        self._returning.answered(len(self._answered), now - applied.proposed_at, now)
        return completed

    def failed(self, number: int, error: FlyqError) -> list[CommitResult]:
        """Fail the commits of a command that was rejected or has an unknown outcome. They are safe to retry (O1)."""
        commits = self._in_flight.pop(number)
        self._pending_bytes -= commits.size
        return [CommitResult(token, (), error) for token in commits.tokens]

    def fail_all(self) -> list[CommitResult]:
        """Fail all pending commits because the broker is stopping."""
        error = OutcomeUnknown("the broker is stopping; retry the commit on another broker with the same epoch and seq")
        pending = [*self._in_flight.values(), *self._waiting]
        self._in_flight.clear()
        self._waiting.clear()
        self._pending_bytes = 0
        return [CommitResult(token, (), error) for commits in pending for token in commits.tokens]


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
