"""Sends a consumer's offset commits one request at a time, coalescing those that arrive meanwhile."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping

from flyq.client.cluster.cluster import Cluster
from flyq.client.group.assignment import AssignedPartition
from flyq.client.group.member import PartitionKey
from flyq.client.group.membership import CommitIdentity
from flyq.client.group.offsets import as_partition, send_commit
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

_GONE = (UnknownMember, FencedMember, StaleMemberEpoch, NotOwner)

Wanted = Mapping[AssignedPartition, OffsetAndMetadata]
Outcome = dict[AssignedPartition, FlyqError | None]
Results = dict[PartitionKey, OffsetCommitResult | FlyqError]


class Committer:
    """Commits the offsets of one consumer.

    `stamp` returns the commit's identity and the partitions that are still owned. If `is_member` is false, each commit
    is a compare-and-set on the Raft index of the stored offset (O1).
    """

    def __init__(
        self,
        cluster: Cluster,
        group: bytes,
        stamp: Callable[[Mapping[PartitionKey, int]], CommitIdentity],
        *,
        is_member: bool,
    ) -> None:
        self._cluster = cluster
        self._group = group
        self._stamp = stamp
        self._is_member = is_member
        self._loop = asyncio.get_running_loop()
        self._next: dict[AssignedPartition, OffsetAndMetadata] = {}
        self._answer: asyncio.Future[Outcome] | None = None
        self._sent: asyncio.Future[Outcome] | None = None
        self._task: asyncio.Task[None] | None = None

    async def commit(self, wanted: Wanted) -> Outcome:
        """Commit offsets, and return each partition's error or None.

        Offsets submitted while a commit is in flight are coalesced; the last for each partition wins. A request takes
        at most `request_timeout_ms` once it is sent. Cancelling the call is safe.
        """
        for owned, offset in wanted.items():
            as_partition(owned.key, offset, None)  # raises here rather than in the background task
        self._next.update(wanted)
        if self._answer is None:
            self._answer = self._loop.create_future()
        answer = self._answer
        if self._task is None or self._task.done():
            self._task = self._cluster.spawn(self._work(), "flyq-commit")
            self._task.add_done_callback(self._ended)
        outcome = await asyncio.shield(answer)
        return {owned: outcome.get(owned) for owned in wanted}

    def stop(self) -> None:
        """Send no more commits. Waiting callers get `ClientClosed`."""
        if self._task is not None:
            self._task.cancel()

    async def _work(self) -> None:
        while self._answer is not None:
            batch, answer = self._next, self._answer
            self._next, self._answer, self._sent = {}, None, answer
            try:
                outcome: Outcome = {}
                entries = list(batch.items())
                for at in range(0, len(entries), MAX_COMMIT_ENTRIES):
                    outcome.update(await self._send(dict(entries[at : at + MAX_COMMIT_ENTRIES])))
                answer.set_result(outcome)
            except FlyqError as error:
                answer.set_exception(error)

    def _ended(self, task: asyncio.Task[None]) -> None:
        """Fail the in-flight and queued commits if the sending task was cancelled or raised."""
        closed = ClientClosed("the consumer was closed before the commit was confirmed")
        error = closed if task.cancelled() else task.exception()
        if error is None:
            return
        for answer in (self._sent, self._answer):
            if answer is not None and not answer.done():
                answer.set_exception(error)
                answer.exception()  # marks it as retrieved, so that asyncio does not log it if no caller waits
        self._next, self._answer = {}, None

    async def _send(self, batch: Wanted) -> Outcome:
        stamp = self._stamp({owned.key: owned.serial for owned in batch})
        mine = {h: offset for h, offset in batch.items() if h.key in stamp.held and not h.gone}
        outcome: Outcome = {h: _commit_failed(h, "no longer assigned to this consumer") for h in batch if h not in mine}
        if not mine:
            return outcome
        deadline = self._loop.time() + self._cluster.settings.request_timeout_ms / 1000
        results = await self._ask(stamp, mine, deadline)
        if refused := {h: offset for h, offset in mine.items() if isinstance(results[h.key], OffsetConflict)}:
            results |= await self._past_own(stamp, refused, deadline)
        for owned, offset in mine.items():
            if self._is_member and isinstance(results[owned.key], UnknownTopicId):  # the topic was deleted
                owned.committed, outcome[owned] = offset, None
            else:
                outcome[owned] = _commit_error(owned, offset, results[owned.key])
        return outcome

    async def _past_own(self, stamp: CommitIdentity, wanted: Wanted, deadline: float) -> Results:
        """Retry commits that may conflict with an earlier commit of this consumer, whose response was lost.

        First the commit is repeated with `seq` 1, as a probe. If this consumer wrote the stored offset, the probe
        changes nothing and returns that offset's index (O1), which the real commit then uses for its compare-and-set.
        If another consumer wrote it, the probe conflicts too.
        """
        results = await self._ask(stamp._replace(seq=1), wanted, deadline)
        own: dict[AssignedPartition, OffsetAndMetadata] = {}
        for owned, offset in wanted.items():
            if isinstance(there := results[owned.key], OffsetCommitResult):
                owned.index = there.index
                own[owned] = offset
        return results | await self._ask(stamp, own, deadline) if own else results

    async def _ask(self, stamp: CommitIdentity, wanted: Wanted, deadline: float) -> Results:
        parts = [as_partition(h.key, offset, None if self._is_member else h.index) for h, offset in wanted.items()]
        request = OffsetCommitRequest(self._group, stamp.member, stamp.epoch, stamp.seq, parts)
        return await send_commit(self._cluster, request, deadline)


def _commit_error(
    owned: AssignedPartition, offset: OffsetAndMetadata, result: OffsetCommitResult | FlyqError
) -> FlyqError | None:
    if isinstance(result, _GONE):
        return _commit_failed(owned, result.message)
    if isinstance(result, OffsetConflict):
        return OffsetConflict(
            f"{owned.tp}: another consumer committed an offset for this group; call committed() before committing "
            "again",
            result.details,
        )
    if isinstance(result, FlyqError):
        return type(result)(f"{owned.tp}: {result.message}", result.details)
    owned.committed = offset
    owned.index = result.index
    return None


def _commit_failed(owned: AssignedPartition, why: str) -> CommitFailed:
    return CommitFailed(
        f"{owned.tp} cannot be committed: {why.rstrip('.')}. Uncommitted records will be redelivered. Check whether "
        "processing exceeded max_poll_interval_ms or the process was paused for longer than the session timeout."
    )
