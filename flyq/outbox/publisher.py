"""Publishes each row of an outbox once, in order per key.

- A pass goes from the lowest id to the highest one that was committed when it began. A row that commits late is found
  by the next pass. Any row that must follow it draws its id later still, and so is beyond this pass too.
- One FlyQ transaction writes a batch and a checkpoint that names its rows. The rows are deleted after the commit.
- A new publisher first fences its predecessor, then deletes the rows of the last checkpoint, and only then reads rows.

The publisher holds no database lock or transaction while it waits for a broker.
"""

from __future__ import annotations

import contextlib
import logging
from collections import deque
from collections.abc import AsyncGenerator, Mapping, Sequence
from typing import TypeVar

from flyq.client.api import Client
from flyq.client.cluster.metadata import TopicView
from flyq.client.partitioner import DEFAULT_PARTITIONER, PARTITIONERS
from flyq.host.clock import SystemClock
from flyq.model.errors import (
    FlyqError,
    InternalTopic,
    InvalidConfig,
    InvalidName,
    InvalidRecord,
    NotAuthorized,
    RecordTooLarge,
    TransactionAborted,
    UnknownTopic,
    UsageError,
)
from flyq.outbox.batching import Batching
from flyq.outbox.blocking import Blocking
from flyq.outbox.checkpoint import MAX_LISTED_ROWS, Checkpoint, checkpoints, outbox_name
from flyq.outbox.database import StoreCall, database_error
from flyq.outbox.rows import DecodedRow, Row, RowInfo
from flyq.outbox.store import Scan, Store
from flyq.outbox.writer import BatchWriter, PartitionsUnavailable

T = TypeVar("T")
_log = logging.getLogger("flyq.outbox")
_clock = SystemClock()

PAGE_ROWS = 2_000
STATEMENT_ROWS = 400
"""Deleting takes two SQL parameters for each row, and some SQLite builds allow only 999."""
_TOPIC_ERRORS = (InternalTopic, InvalidConfig, InvalidName, NotAuthorized, UnknownTopic, UsageError)
_REJECTIONS = (TransactionAborted, InvalidRecord, RecordTooLarge, *_TOPIC_ERRORS)
"""The errors after which a transaction is known not to have committed."""


class Publisher:
    """Call `start` first. After an exception, only a new publisher can know what was published."""

    def __init__(self, client: Client, writer: BatchWriter, store: Store, call: StoreCall, name: str) -> None:
        self._client = client
        self._cluster = client._require_open_cluster()
        self._writer = writer
        self._store, self._call = store, call
        self._name = name
        self._checkpoint = Checkpoint()
        self._batching = Batching()
        self.blocking = Blocking()
        self.rejection: FlyqError | None = None

    async def start(self, last: Checkpoint, location: str) -> None:
        """Continue from the checkpoint that was read after fencing."""
        self._checkpoint = last.moved_to(location)
        if last.location not in (None, location):
            await self._delete_all_published()
        await self._delete_published(self._checkpoint)
        if last.location != location:
            await self._writer.commit(self._checkpoint)

    async def publish_pass(self) -> AsyncGenerator[int]:
        """Publish the rows that are committed now and not blocked. After each step, yield how many it published."""
        blocking = self.blocking
        blocking.begin_pass(_clock.monotonic())
        after, up_to = None, await self._call(self._store.last_id)
        while up_to is not None:
            page = await self._call(self._store.scan, Scan(PAGE_ROWS, *blocking.filters(), after, up_to))
            waiting = deque(page)
            while batch := self._batching.take(filter(blocking.admits, waiting)):
                published = await self._publish(batch)
                while published is not None and waiting and waiting[0].id <= batch[-1].id:
                    waiting.popleft()
                self._log_blocked()
                yield published or 0
            if len(page) < PAGE_ROWS or page[-1].id == up_to:
                break
            if blocking.rows:
                after = page[-1].id
            yield 0
        blocking.end_pass(_clock.monotonic())
        self._log_blocked()
        if self._with_blocked_rows() != self._checkpoint:
            await self._commit([])

    async def _publish(self, batch: list[RowInfo]) -> int | None:
        """Return the number of published rows, or None if the transaction was aborted."""
        stored: list[Row] = []
        for ids in _for_each_statement([info.id for info in batch]):
            stored += await self._call(self._store.read, ids)
        # Checked after the read, so that no row of the next identity, which has its own relays, is published.
        if outbox_name(await self._call(self._store.identity)) != self._name:
            raise database_error(f"the table flyq_outbox_identity no longer holds {self._name}")
        rows = await self._admitted(stored)
        if not rows:
            return 0
        started = _clock.monotonic()
        try:
            await self._commit(rows)
        except PartitionsUnavailable as error:
            self._batching.gave_up(len(rows), _clock.monotonic() - started)
            for tp, reason in error.reasons.items():
                self._set_unavailable(await self._cluster.topic(tp.topic), {tp.partition: reason})
        except _REJECTIONS as error:
            self._batching.aborted()
            if len(rows) == 1:
                await self._commit([])  # raises if the checkpoint failed, not the row
                self._reject(rows[0].row, error)
        else:
            self._batching.committed(len(rows), _clock.monotonic() - started, max(info.size for info in batch))
            await self._delete_published(self._checkpoint)
            return len(rows)
        self.blocking.add_failure_time(_clock.monotonic() - started)
        return None

    async def _admitted(self, rows: list[Row]) -> list[DecodedRow]:
        """Block the rows that are certain to fail, and return the others."""
        admitted = []
        size_limits: dict[str, int] = {}
        for row in rows:
            try:
                if row.topic not in size_limits:
                    size_limits[row.topic] = 0  # a topic that fails is checked only once
                    size_limits[row.topic] = (await self._check_topic(row.topic)).max_message_bytes
                if self.blocking.admits(row):
                    decoded = row.decode()
                    if (size := len(row.key or b"") + len(row.value or b"")) > size_limits[row.topic]:
                        await self._check_size(row, size)
                    admitted.append(decoded)
            except _REJECTIONS as error:
                self._reject(row, error)
        return admitted

    async def _check_topic(self, name: str) -> TopicView:
        view = await self._cluster.topic(name)
        if offline := [number for number, partition in enumerate(view.partitions) if partition.leader is None]:
            self._set_unavailable(view, {number: view.no_leader_message(number) for number in offline})
            self._cluster.refresh_soon([name])
        return view

    async def _check_size(self, row: Row, size: int) -> None:
        """Spare the aborted transactions that would find an oversized row. The producer applies the exact limit."""
        if 0 < (await self._cluster.topic(row.topic)).max_message_bytes < size:
            with contextlib.suppress(FlyqError):
                await self._cluster.refresh([row.topic])  # the limit may have been raised
            if 0 < (limit := (await self._cluster.topic(row.topic)).max_message_bytes) < size:
                raise RecordTooLarge(f"a record of {size} bytes exceeds max.message.bytes={limit} of topic {row.topic}")

    def _set_unavailable(self, view: TopicView, reasons: Mapping[int, str]) -> None:
        partitioner = PARTITIONERS.get(view.partitioner or DEFAULT_PARTITIONER)(self._cluster.random)
        self.blocking.set_unavailable(view.name, reasons, partitioner, len(view.partitions))

    def _reject(self, row: Row, error: FlyqError) -> None:
        cause = error.__cause__ or error
        self.blocking.reject(row, str(cause), _clock.monotonic(), whole_topic=isinstance(cause, _TOPIC_ERRORS))
        self.rejection = error

    def _with_blocked_rows(self) -> Checkpoint:
        blocked = self.blocking.rows
        return self._checkpoint._replace(blocked_count=len(blocked), blocked=tuple(blocked[:MAX_LISTED_ROWS]))

    async def _commit(self, rows: Sequence[DecodedRow]) -> None:
        checkpoint = self._with_blocked_rows()
        if rows:
            checkpoint = checkpoint._replace(ids=[each.row.id for each in rows], tokens=[each.token for each in rows])
        await self._writer.commit(checkpoint, [(each, self.blocking.partition(each.row)) for each in rows])
        self._checkpoint = checkpoint

    async def _delete_all_published(self) -> None:
        """Delete the rows of every checkpoint. Rows that waited when a database was copied are in both."""
        first, last_id = await self._call(self._store.scan, Scan(1)), await self._call(self._store.last_id)
        if not first or last_id is None:
            return
        async with contextlib.aclosing(checkpoints(self._client, self._name)) as found:
            async for checkpoint in found:
                if any(first[0].id <= row_id <= last_id for row_id in checkpoint.ids):
                    await self._delete_published(checkpoint)

    async def _delete_published(self, checkpoint: Checkpoint) -> None:
        kept = 0
        for ids, tokens in zip(
            _for_each_statement(checkpoint.ids), _for_each_statement(checkpoint.tokens), strict=True
        ):
            if await self._call(self._store.delete, ids, tokens) != len(ids):
                # Usually the previous relay has deleted them. But a row security policy or a trigger can keep rows.
                kept += await self._call(self._store.count, ids, tokens)
        if kept:
            raise database_error(
                f"the database did not delete {kept} published rows of flyq_outbox; check its policies"
            )

    def _log_blocked(self) -> None:
        for row in self.blocking.take_new():
            effect = "" if row.scope == "row" else f", and later rows of its {row.scope} wait for it"
            _log.error("row %d of flyq_outbox cannot be published to %s%s: %s", row.id, row.topic, effect, row.reason)


def _for_each_statement(items: Sequence[T]) -> list[Sequence[T]]:
    return [items[start : start + STATEMENT_ROWS] for start in range(0, len(items), STATEMENT_ROWS)]
