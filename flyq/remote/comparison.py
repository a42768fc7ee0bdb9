"""Compares one remote log with the store, and verifies its objects (U14, U15). It never changes the store.

An object is durable before it has a row (U5), and loses its row before it is removed (U9). So it is lost only if it had
a row before the request that missed it, and still has one in metadata that is current after that request.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from typing import TypeVar

from flyq.host.concurrency.pacing import Paced
from flyq.host.filesystem import Buffer
from flyq.host.remote_store.object_store import ObjectStore, StoreUnavailable
from flyq.model.errors import NotAvailable
from flyq.model.messages.remote import BEYOND_END, MISSING
from flyq.model.remote_log import RemoteLog, RemoteObject, named_object, object_name
from flyq.records.object_format import BlockEntry, DamagedObject, UnknownVersion, check_block
from flyq.remote.checked_store import CheckedStore
from flyq.remote.findings import FaultList, Findings
from flyq.remote.planner import Eviction
from flyq.remote.reader import checked_index

T = TypeVar("T")

REQUESTS_PER_SECOND = 50
"""Bounds a broker's listings and checks for single objects."""
_CONFIRMATIONS = 8
"""Some stores list new objects late. A listing is trusted once this many that it lacks cannot be read either."""
_OBJECTS_READ_AT_ONCE = 3
_INDEXES_READ_AT_ONCE = 16

State = Callable[[], tuple[RemoteLog, int]]
"""Returns the remote log and the end of the leader's log. Raises `FlyqError` if either has been replaced."""


class Comparison:
    """Methods raise `StoreUnavailable` or `FlyqError`, and then leave the reported findings unchanged.

    `barrier` returns once this broker has applied all metadata that was committed before the call.
    """

    def __init__(self, store: CheckedStore, barrier: Callable[[], Awaitable[object]]) -> None:
        self._store = store
        self._barrier = barrier
        self._next_request_at = 0.0
        self._reads = asyncio.Semaphore(_OBJECTS_READ_AT_ONCE)
        self._index_reads = asyncio.Semaphore(_INDEXES_READ_AT_ONCE)
        # Evictions take turns, because a task for each due object of thousands of partitions would stall the loop.
        self._turns = asyncio.Semaphore(_OBJECTS_READ_AT_ONCE)
        self._index_turns = asyncio.Semaphore(_INDEXES_READ_AT_ONCE)

    async def compare_listing(self, state: State, findings: Findings) -> RemoteLog:
        """Return the remote log that was compared."""
        store, (log, _) = await self._store.check(), state()
        listed: set[tuple[int, int, int]] = set()
        surplus: list[RemoteObject] = []
        await self._pace()
        async for page in store.pages(log.prefix):
            for row in filter(None, (named_object(log.prefix, name) for name in page)):
                listed.add((row.base, row.end, row.token))
                if row.end > log.end or row.token in findings.beyond_end:
                    surplus.append(row)
            await self._pace()
        absent = [
            row
            async for row in Paced(log.objects(state()[0].start))
            if not row.missing and (row.base, row.end, row.token) not in listed
        ]
        if absent:
            absent = await self._unreadable(log.prefix, absent)
        if absent or _beyond_end(surplus, *state(), findings):
            await self._confirm()
        (current, log_end), directory = state(), f"{store.url}/{log.prefix}"
        missing, beyond_end = FaultList(MISSING, directory), FaultList(BEYOND_END, directory)
        surplus = _beyond_end(surplus, current, log_end, findings)
        for faults, rows in ((missing, absent), (beyond_end, surplus)):
            async for row in Paced(rows):
                if row.end > current.start:
                    faults.add(row)
        findings.listed, findings.beyond_end = [*missing, *beyond_end], {row.token for row in surplus}
        return log

    async def verify_contents(self, state: State, findings: Findings, row: RemoteObject, *, whole: bool = True) -> bool:
        """Read an object, or only the index at its end. Return false if that reports it as damaged."""
        async with self._reads if whole else self._index_reads:
            store = await self._store.check()
            try:
                await _read(store, findings, row, whole)
            except UnknownVersion as error:
                raise NotAvailable(f"the object with offset {row.base} cannot be verified: {error}") from None
            except (DamagedObject, FileNotFoundError):
                await self._confirm()
                is_reported = any(
                    fault.kind == MISSING and fault.from_offset <= row.base < fault.to_offset
                    for fault in findings.listed
                )
                if row.end > state()[0].start and not is_reported:
                    findings.damaged.add(row)
                    return False
            else:
                if not whole:
                    return True
                findings.suspected.discard(row)
        findings.damaged.discard(row)
        return True

    async def confirm_objects(
        self, state: State, findings: Findings, eviction: Eviction, intact: set[RemoteObject]
    ) -> bool:
        """U15: return whether the store has the objects of an eviction now, or must be trusted during an outage.

        `intact` keeps the objects that were read whole, so that another attempt does not repeat that.
        """

        async def read_whole(row: RemoteObject) -> None:
            await self.verify_contents(state, findings, row)
            if row not in findings.suspected:
                intact.add(row)

        def undeleted(rows: Iterable[RemoteObject]) -> list[RemoteObject]:
            start = state()[0].start
            return sorted(row for row in rows if row.end > start)

        intact.intersection_update(eviction.rows)
        if not (eviction.is_urgent and self._store.is_out):
            if doubted := findings.suspected.intersection(eviction.rows).union(set(eviction.inherited) - intact):
                async with self._turns:
                    await _all(map(read_whole, undeleted(doubted)))
            async with self._index_turns:
                await _all(self.verify_contents(state, findings, row, whole=False) for row in undeleted(eviction.rows))
        return findings.suspected.isdisjoint(eviction.rows)

    async def _unreadable(self, prefix: str, rows: list[RemoteObject]) -> list[RemoteObject]:
        """Return `rows` without the newest objects that the store has after all."""
        store, confirmed = await self._store.check(0), list[RemoteObject]()
        while rows and len(confirmed) < _CONFIRMATIONS:
            await self._pace()
            row = rows.pop()
            try:
                await store.get(object_name(prefix, row), 0, 1)
            except FileNotFoundError:
                confirmed.insert(0, row)
        return rows + confirmed

    async def _confirm(self) -> None:
        """Rule out a lost mount (U1), and a deletion or a new leader that this broker has yet to learn of."""
        await self._store.check(0)
        await self._barrier()

    async def _pace(self) -> None:
        now = asyncio.get_running_loop().time()
        due = max(self._next_request_at, now)
        self._next_request_at = due + 1 / REQUESTS_PER_SECOND
        await asyncio.sleep(due - now)


def _beyond_end(rows: list[RemoteObject], log: RemoteLog, log_end: int, findings: Findings) -> list[RemoteObject]:
    """An upload that is running or was interrupted ends within the leader's log, because its records are committed."""
    return sorted(row for row in rows if row.end > max(log.end, log_end) or row.token in findings.beyond_end)


async def _read(store: ObjectStore, findings: Findings, row: RemoteObject, whole: bool) -> None:
    """Note a sign of loss at once, because the caller may be cancelled while other blocks are outstanding."""

    async def read_part(position: int, size: int, check: Callable[[Buffer], T]) -> T:
        try:
            return check(await store.get(object_name(findings.prefix, row), position, size))
        except (DamagedObject, FileNotFoundError):
            findings.suspected.add(row)
            raise

    async def read_block(entry: BlockEntry) -> None:
        await read_part(entry.position, entry.size, lambda data: check_block(data, entry))

    index = await read_part(row.size, row.index_size, lambda data: checked_index(data, row))
    if whole:
        await _all(map(read_block, index))


async def _all(requests: Iterable[Awaitable[object]]) -> None:
    """Raise an error once all have ended. A sign of loss outranks a failed request."""
    errors = [it for it in await asyncio.gather(*requests, return_exceptions=True) if isinstance(it, BaseException)]
    if errors:
        raise min(errors, key=lambda error: isinstance(error, StoreUnavailable))
