"""Sends a consumer's offset commits one request at a time, coalescing those that arrive meanwhile."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping

from flyq.client.cluster.cluster import Cluster
from flyq.client.group.membership.assignment import AssignedPartition
from flyq.client.group.membership.member import PartitionKey
from flyq.client.group.membership.membership import CommitIdentity
from flyq.client.group.membership.offsets import as_commit_partition, send_commit
from flyq.client.output_gate import OutputGate
from flyq.client.records import OffsetAndMetadata
from flyq.model.errors import (
    ClientClosed,
    CommitFailed,
    FencedMember,
    FlyqError,
    NotOwner,
    OffsetConflict,
    StaleMemberEpoch,
    UnknownMember,
    UnknownTopicId,
)
from flyq.model.limits import MAX_COMMIT_ENTRIES
from flyq.model.messages.offset import OffsetCommitRequest, OffsetCommitResult

_OWNERSHIP_ERRORS = (UnknownMember, FencedMember, StaleMemberEpoch, NotOwner)

CommitOffsets = Mapping[AssignedPartition, OffsetAndMetadata]
Outcome = dict[AssignedPartition, FlyqError | None]
Results = dict[PartitionKey, OffsetCommitResult | FlyqError]


class Committer:
    """Commits the offsets of one consumer.

    `get_identity` returns the commit's member ID, epoch and sequence number, and the partitions that are still owned.
    If `is_member` is false (manual assignment), each commit is a compare-and-set (O1): it succeeds only if the stored
    offset still has the Raft index that this consumer last saw (`AssignedPartition.index`).
    """

    def __init__(
        self,
        cluster: Cluster,
        group: bytes,
        get_identity: Callable[[Mapping[PartitionKey, int]], CommitIdentity],
        gate: OutputGate,
        *,
        is_member: bool,
    ) -> None:
        self.redirect: Callable[[], Awaitable[None]] | None = None
        """During `run(exactly_once=...)`, `commit` calls this instead, because only transactions may commit offsets."""
        self.refusal: FlyqError | None = None
        """If set, commits fail with this error, because a transaction that commits the offsets has no outcome yet."""
        self._cluster = cluster
        self._group = group
        self._get_identity = get_identity
        self._gate = gate
        self._is_member = is_member
        self._loop = asyncio.get_running_loop()
        self._next_offsets: dict[AssignedPartition, OffsetAndMetadata] = {}
        self._next_outcome: asyncio.Future[Outcome] | None = None
        self._in_flight_outcome: asyncio.Future[Outcome] | None = None
        self._task: asyncio.Task[None] | None = None

    async def commit(self, offsets: CommitOffsets) -> Outcome:
        """Commit offsets, and return each partition's error or None.

        Offsets submitted while a commit is in flight are coalesced; the last for each partition wins. A request waits
        for the process's earlier sends, and then takes at most `request_timeout_ms`. Cancelling the call is safe.
        """
        if self.redirect is not None:
            await self.redirect()
            return {}
        if self.refusal is not None:
            return dict.fromkeys(offsets, self.refusal)
        for owned, offset in offsets.items():
            as_commit_partition(owned.key, offset, None)  # validate now, so that the caller gets any error
        self._next_offsets.update(offsets)
        if self._next_outcome is None:
            self._next_outcome = self._loop.create_future()
        future = self._next_outcome
        if self._task is None or self._task.done():
            self._task = self._cluster.spawn(self._send_loop(), "flyq-commit")
            self._task.add_done_callback(self._on_task_done)
        outcome = await asyncio.shield(future)
        return {owned: outcome.get(owned) for owned in offsets}

    async def wait_until_idle(self) -> None:
        """Wait until the commits submitted so far have ended."""
        if self._task is not None:
            await asyncio.wait([self._task])

    def identity(self, partitions: Iterable[AssignedPartition]) -> CommitIdentity:
        """Return the identity for a new commit of these partitions."""
        return self._get_identity({owned.key: owned.serial for owned in partitions})

    def request(self, identity: CommitIdentity, offsets: CommitOffsets) -> OffsetCommitRequest:
        parts = [
            as_commit_partition(owned.key, offset, None if self._is_member else owned.index)
            for owned, offset in offsets.items()
        ]
        return OffsetCommitRequest(self._group, identity.member, identity.epoch, identity.seq, parts)

    def stop(self) -> None:
        """Send no more commits. Waiting callers get `ClientClosed`."""
        if self._task is not None:
            self._task.cancel()

    async def _send_loop(self) -> None:
        while self._next_outcome is not None:
            batch, future = self._next_offsets, self._next_outcome
            self._next_offsets, self._next_outcome, self._in_flight_outcome = {}, None, future
            try:
                future.set_result(await self._send_after_output(batch))
            except FlyqError as error:
                future.set_exception(error)

    async def _send_after_output(self, batch: CommitOffsets) -> Outcome:
        """The offsets were chosen before this call, so the sends that it waits for include their records' output."""
        moves = any(offset.offset != _offset_after_refusal(owned) for owned, offset in batch.items())
        if moves and (error := await self._gate.check()) is not None:
            await self._send_all(_starts_of(batch))
            return dict.fromkeys(batch, error)
        return await self._send_all(batch)

    async def _send_all(self, batch: CommitOffsets) -> Outcome:
        outcome: Outcome = {}
        entries = list(batch.items())
        for start in range(0, len(entries), MAX_COMMIT_ENTRIES):
            outcome.update(await self._send(dict(entries[start : start + MAX_COMMIT_ENTRIES])))
        return outcome

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        """Fail the in-flight and queued commits if the sending task was cancelled or raised."""
        closed = ClientClosed("the consumer was closed before the commit was confirmed")
        error = closed if task.cancelled() else task.exception()
        if error is None:
            return
        for future in (self._in_flight_outcome, self._next_outcome):
            if future is not None and not future.done():
                future.set_exception(error)
                future.exception()  # marks it as retrieved, so that asyncio does not log it if no caller waits
        self._next_offsets, self._next_outcome = {}, None

    async def _send(self, batch: CommitOffsets) -> Outcome:
        identity = self.identity(batch)
        still_owned = {
            owned: offset
            for owned, offset in batch.items()
            if owned.key in identity.still_owned and not owned.is_removed
        }
        outcome: Outcome = {
            owned: _commit_failed(owned, "no longer assigned to this consumer")
            for owned in batch
            if owned not in still_owned
        }
        if not still_owned:
            return outcome
        deadline = self._loop.time() + self._cluster.settings.request_timeout_ms / 1000
        results = await self._request_commit(identity, still_owned, deadline)
        if conflicting := {
            owned: offset for owned, offset in still_owned.items() if isinstance(results[owned.key], OffsetConflict)
        }:
            results |= await self._retry_own_conflicts(identity, conflicting, deadline)
        for owned, offset in still_owned.items():
            if self._is_member and isinstance(results[owned.key], UnknownTopicId):  # the topic was deleted
                owned.committed, outcome[owned] = offset, None
            else:
                outcome[owned] = _commit_error(owned, offset, results[owned.key])
        return outcome

    async def _retry_own_conflicts(self, identity: CommitIdentity, offsets: CommitOffsets, deadline: float) -> Results:
        """Retry commits that may conflict with an earlier commit of this consumer, whose response was lost.

        First the commit is repeated with the lowest sequence number (1), as a probe. If this consumer wrote the stored
        offset, the broker treats the probe as a duplicate and returns that offset's Raft index (O1), which the real
        commit then uses for its compare-and-set. If another consumer wrote the offset, the probe conflicts too.
        """
        results = await self._request_commit(identity._replace(seq=1), offsets, deadline)
        retries: dict[AssignedPartition, OffsetAndMetadata] = {}
        for owned, offset in offsets.items():
            if isinstance(stored := results[owned.key], OffsetCommitResult):
                owned.index = stored.index
                retries[owned] = offset
        return results | await self._request_commit(identity, retries, deadline) if retries else results

    async def _request_commit(self, identity: CommitIdentity, offsets: CommitOffsets, deadline: float) -> Results:
        return await send_commit(self._cluster, self.request(identity, offsets), deadline)


def _offset_after_refusal(owned: AssignedPartition) -> int:
    """Return the only offset that needs no check. After a seek back, a lower one can pass a failed output too."""
    return owned.rewind_offset if owned.committed is None else owned.committed.offset


def _starts_of(partitions: Iterable[AssignedPartition]) -> CommitOffsets:
    """Return where reading began in the partitions that have no committed offset."""
    new = [owned for owned in partitions if owned.committed is None and owned.rewind_offset >= 0]
    return {owned: OffsetAndMetadata(owned.rewind_offset) for owned in new}


def _commit_error(
    owned: AssignedPartition, offset: OffsetAndMetadata, result: OffsetCommitResult | FlyqError
) -> FlyqError | None:
    if isinstance(result, _OWNERSHIP_ERRORS):
        return _commit_failed(owned, result.message)
    if isinstance(result, OffsetConflict):
        return OffsetConflict(
            f"{owned.tp}: another consumer committed an offset for this group; call committed() before committing "
            "again",
            result.details,
        )
    if isinstance(result, FlyqError):
        return type(result)(f"{owned.tp}: {result.message}", result.details)
    owned.mark_committed(offset, result.index)
    return None


def _commit_failed(owned: AssignedPartition, reason: str) -> CommitFailed:
    return CommitFailed(
        f"{owned.tp} cannot be committed: {reason.rstrip('.')}. Uncommitted records will be redelivered. Check whether "
        "processing exceeded max_poll_interval_ms or the process was paused for longer than the session timeout."
    )
