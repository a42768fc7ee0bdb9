"""Decides when a leader compares its remote logs with the store, and keeps the findings (U14, U15)."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Iterator, Sequence
from contextlib import suppress

from flyq.host.concurrency.pacing import Paced
from flyq.host.remote_store.object_store import StoreUnavailable
from flyq.metadata.image.image import MetadataImage
from flyq.model.errors import FlyqError, NotAvailable, NotLeader, NotReady
from flyq.model.ids import PartitionId
from flyq.model.messages.remote import BEYOND_END, DAMAGED, MISSING, RemoteFault, VerifyRemoteLogResponse
from flyq.model.remote_log import RemoteLog, RemoteObject
from flyq.remote.checked_store import CheckedStore
from flyq.remote.findings import Findings, describe
from flyq.remote.reader import RemoteReader
from flyq.remote.store_check import LeaderState, State, StoreCheck
from flyq.replica.directory import PartitionDirectory

_log = logging.getLogger("flyq.remote")

POLL_SECONDS = 1.0
INTERVAL_SECONDS = 6 * 3600.0
FIRST_RETRY_SECONDS = 5.0
"""After a finding or a failure. It doubles, so that a repair is noticed soon, but a lasting loss costs little."""
_MAX_RETRY_SECONDS = 600.0
_FAILURES_TO_REPORT = 3
_PARTITIONS_AT_ONCE = 4
_READ_SECONDS = 2.0
"""A request for contents starts no further object after this time."""


class _Verified:
    """A remote log that this broker leads."""

    def __init__(self, prefix: str) -> None:
        self.findings = Findings(prefix)
        self.lock = asyncio.Lock()
        self.leader_epoch = -1
        self.due_at = 0.0
        self.retry_seconds = FIRST_RETRY_SECONDS
        self.failures = 0
        self.failure = ""
        self.logged: set[str] = set()

    def schedule(self, *, soon: bool) -> None:
        self.due_at = asyncio.get_running_loop().time() + (self.retry_seconds if soon else INTERVAL_SECONDS)
        self.retry_seconds = min(2 * self.retry_seconds, _MAX_RETRY_SECONDS) if soon else FIRST_RETRY_SECONDS


class Verifier:
    """`reader` is None on a broker without a store. For `barrier`, see `StoreCheck`."""

    def __init__(
        self,
        store: CheckedStore,
        reader: RemoteReader | None,
        image: Callable[[], MetadataImage],
        barrier: Callable[[], Awaitable[object]],
        partitions: PartitionDirectory,
    ) -> None:
        self._store, self._reader = store, reader
        self._url = "" if reader is None else reader.store.url
        self._image = image
        self._partitions = partitions
        self._check = StoreCheck(store, barrier)
        self._logs: dict[PartitionId, _Verified] = {}

    # -- findings -----------------------------------------------------------------------------------------

    def faults(self, partition: PartitionId) -> list[RemoteFault]:
        verified = self._logs.get(partition)
        if verified is None or not (verified.findings.listed or verified.findings.damaged):
            return []
        return verified.findings.faults(self._image().remote_log(partition), self._url)

    def problems(self) -> list[str]:
        """Describe the records that cannot be read."""
        advice = "; objects whose records are all on the disks are uploaded again"
        advice += "; put the others back and run `flyq admin store verify`"
        return [text + advice for text in self._described(MISSING, DAMAGED)]

    def notices(self) -> list[str]:
        """Describe the objects beyond the ends of logs, and why comparisons keep failing."""
        found = list(self._described(BEYOND_END))
        failed = [it.failure for it in self._logs.values() if it.failures >= _FAILURES_TO_REPORT]
        if failed and not self._store.problem:
            found.append(f"{len(failed)} partition(s) cannot be compared with the remote store: {failed[0]}")
        return found

    def lost_objects(self, partition: PartitionId) -> frozenset[RemoteObject]:
        """U15: return the objects that a listing, a check or a client's read shows lost or unreadable."""
        log = self._image().remote_log(partition)
        if log is None:
            return frozenset()
        findings = self._verified(partition, log).findings
        read_by_clients = [] if self._reader is None else self._reader.damaged_rows(log.prefix)
        return frozenset((*findings.listed_lost, *findings.suspected, *findings.unreadable, *read_by_clients))

    def _described(self, *kinds: str) -> Iterator[str]:
        for partition in self._logs:
            if faults := self.faults(partition):
                yield from describe(self._image().partition_name(partition), faults, kinds)

    # -- requests -----------------------------------------------------------------------------------------

    async def verify(self, partition: PartitionId, offset: int) -> VerifyRemoteLogResponse:
        """See `VerifyRemoteLogRequest`. Raises `NotLeader`, `NotReady` or `NotAvailable`."""
        state = self._state_of(partition)
        verified = self._verified(partition, state().remote)
        try:
            async with verified.lock:
                if offset >= 0:
                    response = await self._read(state, verified, offset)
                else:
                    response = await self._compare(state, verified)
        except StoreUnavailable as error:
            raise NotAvailable(str(error)) from None
        response.faults = verified.findings.faults(state().remote, self._url)  # `run` may have discarded `verified`
        if offset < 0 or response.faults:
            has_loss = any(fault.kind != BEYOND_END for fault in response.faults)
            verified.schedule(soon=has_loss or bool(verified.findings.unreadable))
        self._log_faults(partition, verified, response.faults)
        response.faults += [RemoteFault(MISSING, *lost, 0, "") for lost in state().remote.missing_ranges()]
        return response

    async def confirm(self, partition: PartitionId, prefix: str, rows: Sequence[RemoteObject]) -> bool:
        """U15: return whether the store has the objects now. Raises `StoreUnavailable` or `FlyqError`."""
        state = self._state_of(partition, prefix)
        verified = self._verified(partition, state().remote)
        try:
            return await self._check.confirm_objects(state, verified.findings, rows)
        finally:
            if not (verified.findings.suspected | verified.findings.unreadable).isdisjoint(rows):
                verified.due_at = 0.0  # the listing tells missing from damaged objects, and later notices a repair

    async def is_intact(self, partition: PartitionId, prefix: str, row: RemoteObject) -> bool:
        """U18: read a lost object whole, and end its report if it is intact or deleted. Raises like `confirm`."""
        state = self._state_of(partition, prefix)
        verified = self._verified(partition, state().remote)
        async with verified.lock:  # a listing that began earlier would report the object again
            if not await self._reads_whole(state, verified.findings, row):
                # If it cannot be rebuilt, only a comparison notices that it was put back.
                verified.due_at = min(verified.due_at, asyncio.get_running_loop().time() + verified.retry_seconds)
                return False
        if self._reader is not None:
            self._reader.forget_damage(prefix, row)
        verified.due_at = 0.0
        return True

    async def _reads_whole(self, state: State, findings: Findings, row: RemoteObject) -> bool:
        try:
            return await self._check.verify_contents(state, findings, row)
        except StoreUnavailable:
            if self._store.problem or row not in findings.unreadable:
                raise
            return False

    async def _compare(self, state: State, verified: _Verified) -> VerifyRemoteLogResponse:
        log = await self._check.compare_listing(state, verified.findings)
        # This notices a repair. The newest objects come first, because they can stop evictions.
        for row in sorted(verified.findings.suspected | verified.findings.unreadable, reverse=True):
            if not await self._reads_whole(state, verified.findings, row):
                break
        verified.failures = 0
        return VerifyRemoteLogResponse([], log.object_count, log.size, log.start if log.pages else -1, log.end)

    async def _read(self, state: State, verified: _Verified, offset: int) -> VerifyRemoteLogResponse:
        log, now = state().remote, asyncio.get_running_loop().time
        response, deadline = VerifyRemoteLogResponse([], end_offset=log.end), now() + _READ_SECONDS
        for row in log.objects(offset):
            if response.objects and now() >= deadline:
                response.next_offset = row.base
                break
            if not row.missing:
                await self._check.verify_contents(state, verified.findings, row)
            response.objects, response.size = response.objects + 1, response.size + row.size
        return response

    def _state_of(self, partition_id: PartitionId, prefix: str | None = None) -> State:
        first = self._partitions.get(partition_id)
        leader_epoch, opened = first.leader_epoch, self._image().remote_log(partition_id)
        if opened is None:
            raise NotReady(f"topic {first.topic} is not tiered, or is still being prepared for tiered storage")
        expected = prefix or opened.prefix, leader_epoch

        def state() -> LeaderState:
            partition, image = self._partitions.get(partition_id), self._image()
            partition.replica.leader.check_epoch(leader_epoch)
            log, assigned = image.remote_log(partition_id), image.partition(partition_id)
            if log is None or assigned is None or (log.prefix, assigned.leader_epoch) != expected:
                raise NotLeader(f"the leader or the remote log of {image.partition_name(partition_id)} has changed")
            return LeaderState(log, partition.local_start_offset, partition.log_end_offset)

        return state

    def _verified(self, partition: PartitionId, log: RemoteLog) -> _Verified:
        verified = self._logs.get(partition)
        if verified is None or verified.findings.prefix != log.prefix:
            verified = self._logs[partition] = _Verified(log.prefix)
        return verified

    def _log_faults(self, partition: PartitionId, verified: _Verified, faults: list[RemoteFault]) -> None:
        kinds = {fault.kind for fault in faults}
        for text in describe(self._image().partition_name(partition), faults, sorted(kinds - verified.logged)):
            _log.error("%s", text, extra={"fields": {"event": "remote_store_differs"}})
        verified.logged = kinds

    # -- background work ----------------------------------------------------------------------------------

    async def run(self, led: Callable[[], Collection[PartitionId]]) -> None:
        """Run until cancelled. `led` returns the tiered partitions that this broker leads."""
        running: dict[PartitionId, asyncio.Task[None]] = {}
        turns = asyncio.Semaphore(_PARTITIONS_AT_ONCE)
        async with asyncio.TaskGroup() as tasks:
            while True:
                await asyncio.sleep(POLL_SECONDS)
                partitions = set(led())
                self._logs = {key: verified for key, verified in self._logs.items() if key in partitions}
                running = {key: task for key, task in running.items() if not task.done()}
                async for key in Paced(partitions):
                    if key not in running and (verified := self._due(key)) is not None:
                        running[key] = tasks.create_task(self._compare_in_turn(key, verified, turns))

    def _due(self, partition: PartitionId) -> _Verified | None:
        image = self._image()
        log, assigned = image.remote_log(partition), image.partition(partition)
        if log is None or assigned is None or self._store.problem:
            return None
        verified = self._verified(partition, log)
        if verified.leader_epoch != assigned.leader_epoch:
            verified.leader_epoch, verified.due_at = assigned.leader_epoch, 0.0
            if log.opened_in_epoch == assigned.leader_epoch and not log.pages:  # its prefix is new
                verified.schedule(soon=False)
        return verified if asyncio.get_running_loop().time() >= verified.due_at else None

    async def _compare_in_turn(self, partition: PartitionId, verified: _Verified, turns: asyncio.Semaphore) -> None:
        async with turns:
            with suppress(FlyqError):  # while the leader is not ready, each poll tries again
                self._state_of(partition)()
                try:
                    await self.verify(partition, -1)
                except FlyqError as error:
                    verified.failure = error.message
                    verified.failures = 0 if self._store.problem else verified.failures + 1
                    verified.schedule(soon=True)
