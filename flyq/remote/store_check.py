"""Compares one remote log with the store, and verifies its objects (U14, U15). It never changes the store.

An object is durable before it has a row (U5), and loses its row before it is removed (U9). So it is lost only if it had
a row before the request that missed it, and still has one in metadata that is current after that request.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import NamedTuple, TypeVar

from flyq.host.concurrency.pacing import Paced
from flyq.host.remote_store.object_store import ObjectStore, StoreUnavailable
from flyq.model.errors import NotAvailable
from flyq.model.messages.remote import BEYOND_END, DAMAGED, MISSING, RemoteFault
from flyq.model.remote_log import RemoteLog, RemoteObject, named_object, object_name
from flyq.records.object_format import BlockEntry, DamagedObject, UnknownVersion, check_block
from flyq.remote.checked_store import CheckedStore
from flyq.remote.findings import FaultList, Findings
from flyq.remote.reader import checked_index

T = TypeVar("T")

REQUESTS_PER_SECOND = 50
"""Bounds a broker's listings and checks for single objects."""
_CONFIRMATIONS = 8
"""Some stores list new objects late. A listing is trusted once requests have confirmed this many of its faults."""
_OBJECTS_READ_AT_ONCE = 3
_INDEXES_READ_AT_ONCE = 16


class LeaderState(NamedTuple):
    """A remote log, and the offsets of its leader's own log."""

    remote: RemoteLog
    local_start: int
    log_end: int


State = Callable[[], LeaderState]
"""Raises `FlyqError` if the leader or the remote log has been replaced."""


class StoreCheck:
    """Methods raise `StoreUnavailable` or `FlyqError`, and then leave the reported faults unchanged.

    `barrier` returns once this broker has applied all metadata that was committed before the call.
    """

    def __init__(self, store: CheckedStore, barrier: Callable[[], Awaitable[object]]) -> None:
        self._store = store
        self._barrier = barrier
        self._next_request_at = 0.0
        self._reads = asyncio.Semaphore(_OBJECTS_READ_AT_ONCE)
        self._index_reads = asyncio.Semaphore(_INDEXES_READ_AT_ONCE)
        # Evictions take turns, because a task for each due object of thousands of partitions would stall the loop.
        self._turns = asyncio.Semaphore(_INDEXES_READ_AT_ONCE)

    async def compare_listing(self, state: State, findings: Findings) -> RemoteLog:
        """Return the remote log that was compared."""
        store = await self._store.check()
        log = state().remote
        sizes: dict[tuple[int, int, int], int] = {}
        surplus: list[RemoteObject] = []
        await self._pace()
        async for page in store.pages(log.prefix):
            for name, size in page.items():
                if (row := named_object(log.prefix, name)) is not None:
                    sizes[row.base, row.end, row.token] = size
                    if row.end > log.end or row.token in findings.beyond_end:
                        surplus.append(row)
            await self._pace()
        absent: list[RemoteObject] = []
        wrong_size: list[RemoteObject] = []
        async for row in Paced(log.objects(state().remote.start)):
            listed_size = sizes.get((row.base, row.end, row.token))
            if not row.missing and listed_size != row.size + row.index_size:
                (absent if listed_size is None else wrong_size).append(row)
        absent = await self._confirmed_faults(log.prefix, absent)
        wrong_size = await self._confirmed_faults(log.prefix, wrong_size)
        if absent or wrong_size or _beyond_end(surplus, state(), findings):
            await self._confirm()

        current = state()
        surplus = _beyond_end(surplus, current, findings)
        listed: list[RemoteFault] = []
        for kind, rows in ((MISSING, absent), (DAMAGED, wrong_size), (BEYOND_END, surplus)):
            faults = FaultList(kind, f"{store.url}/{log.prefix}")
            async for row in Paced(rows):
                if row.end > current.remote.start:
                    faults.add(row)
            listed += faults
        lost = {*absent, *wrong_size}
        findings.listed = listed
        findings.listed_lost = {row for row in lost if row.end > current.local_start}
        findings.beyond_end = {row.token for row in surplus}
        findings.damaged -= lost  # later listings notice their repair
        findings.suspected -= lost
        for row in [row for row in findings.failed_reads if row.end <= current.local_start]:
            del findings.failed_reads[row]
        return log

    async def verify_contents(self, state: State, findings: Findings, row: RemoteObject, *, whole: bool = True) -> bool:
        """Read an object, or only the index at its end. Return false if it is lost."""
        async with self._reads if whole else self._index_reads:
            store = await self._store.check()
            try:
                await _read(store, findings, row, whole)
            except UnknownVersion as error:
                raise NotAvailable(f"the object with offset {row.base} cannot be verified: {error}") from None
            except StoreUnavailable:
                await self._store.check(0)  # an outage says nothing about this object
                if row.end > state().local_start:
                    findings.failed_reads[row] += 1
                raise
            except (DamagedObject, FileNotFoundError):
                await self._confirm()
                if row.end > state().remote.start:
                    if not findings.is_listed_as_lost(row):
                        findings.damaged.add(row)
                    return False
        if whole:
            findings.forget(row)
        elif row not in findings.unreadable:
            findings.failed_reads.pop(row, None)
        return True

    async def confirm_objects(self, state: State, findings: Findings, rows: Sequence[RemoteObject]) -> bool:
        """U15: read the index of each object that is not deleted. Return false if one is lost."""
        async with self._turns:
            start = state().remote.start
            reads = (self.verify_contents(state, findings, row, whole=False) for row in rows if row.end > start)
            return all(await _gather(reads))

    async def _confirmed_faults(self, prefix: str, rows: list[RemoteObject]) -> list[RemoteObject]:
        """Return `rows` without the newest objects that the store has after all, and with the right size."""
        confirmed: list[RemoteObject] = []
        while rows and len(confirmed) < _CONFIRMATIONS:
            await self._pace()
            store = await self._store.check()
            row = rows.pop()
            try:
                size = await store.size(object_name(prefix, row))
            except FileNotFoundError:
                size = None
            if size != row.size + row.index_size:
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


def _beyond_end(rows: list[RemoteObject], state: LeaderState, findings: Findings) -> list[RemoteObject]:
    """An upload that is running or was interrupted ends within the leader's log, because its records are committed."""
    end = max(state.remote.end, state.log_end)
    return sorted(row for row in rows if row.end > end or row.token in findings.beyond_end)


async def _read(store: ObjectStore, findings: Findings, row: RemoteObject, whole: bool) -> None:
    """Note a sign of loss at once, because the caller may be cancelled while other blocks are outstanding."""

    name = object_name(findings.prefix, row)

    @contextmanager
    def noting_loss() -> Iterator[None]:
        try:
            yield
        except (DamagedObject, FileNotFoundError):
            findings.suspected.add(row)
            raise

    async def read_block(entry: BlockEntry) -> None:
        with noting_loss():
            check_block(await store.get(name, entry.position, entry.size), entry)

    with noting_loss():
        index = checked_index(await store.get(name, row.size, row.index_size), row)
        if await store.size(name) != row.size + row.index_size:  # a restore from the store could not read it
            raise DamagedObject("it continues after its index")
    if whole:
        await _gather(map(read_block, index))


async def _gather(requests: Iterable[Awaitable[T]]) -> list[T]:
    """Raise an error only once all requests have ended. A sign of loss outranks a failed request."""
    results = await asyncio.gather(*requests, return_exceptions=True)
    if errors := [it for it in results if isinstance(it, BaseException)]:
        raise min(errors, key=lambda error: isinstance(error, StoreUnavailable))
    return [it for it in results if not isinstance(it, BaseException)]
