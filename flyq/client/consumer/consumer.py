"""The consumer API: assignment, positions and record iteration.

A `Fetcher` prefetches batches. Partitions are decoded in round-robin order. In each *turn*, one partition's next
batches are decoded into a `Chunk`, whose records are returned without suspending. `Chunk.at` is the index of the next
record to return. The position advances when a record is returned.

Between two records the application may seek or pause, another call may read from the same chunk, or the topic may be
recreated. Code that has awaited or yielded must therefore check `Chunk.is_valid` before it sets a position.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from concurrent.futures import Executor
from datetime import datetime, timedelta
from functools import partial
from numbers import Real
from types import TracebackType
from typing import Any, Generic, Literal, NamedTuple

from flyq.client.arguments import checked, is_partition, to_ms, to_timestamp, wrong_type
from flyq.client.cluster.cluster import Cluster
from flyq.client.cluster.leaders import list_offsets, raise_first_error
from flyq.client.cluster.metadata import TopicView
from flyq.client.consumer.backwards import read_backwards
from flyq.client.consumer.cursor import Cursor
from flyq.client.consumer.decode import read_inline, read_run, skip_empty, skip_older
from flyq.client.consumer.discovery import TopicDiscovery
from flyq.client.consumer.fetch_state import RESET_POLICIES, PartitionState, Reset
from flyq.client.consumer.fetcher import Fetcher
from flyq.client.consumer.lag import Lag, lag_of
from flyq.client.consumer.pending_records import Chunk, PollBuffer
from flyq.client.consumer.shortcut import with_shortcut
from flyq.client.decoder_outages import MIN_RETRY_SECONDS, unavailable_schema
from flyq.client.handlers.settings import RunSettings
from flyq.client.options import Ordering
from flyq.client.producer.callers import Caller
from flyq.client.producer.producer import Producer
from flyq.client.producer.transactions.transaction import OffsetSource
from flyq.client.records import (
    AnyRecord,
    BatchHandler,
    ConsumerBatch,
    ConsumerRecord,
    Handler,
    OffsetAndMetadata,
    OffsetAndTimestamp,
    ProducingBatchHandler,
    ProducingHandler,
)
from flyq.client.retry import Retry
from flyq.client.serialization import RecordDeserializer
from flyq.client.settings import ConsumerSettings
from flyq.host.clock import stopwatch
from flyq.host.concurrency.own_thread import in_own_thread
from flyq.model.errors import (
    ClientClosed,
    CorruptBatch,
    CorruptLog,
    FlyqError,
    RequestTimedOut,
    UndecodableRecord,
    UnknownPartition,
    UnsupportedCodec,
    UsageError,
)
from flyq.model.ids import TopicPartition
from flyq.model.messages.core import AT_EARLIEST, AT_LATEST
from flyq.records.header import parse_header
from flyq.records.scalars import plain_int
from flyq.records.type_variables import K, V

_Records = dict[TopicPartition, list[AnyRecord]]

_YIELD_INTERVAL = 0.005
"""Seconds after which the consumer yields to the event loop, if it has not had to wait for records meanwhile."""
_MAX_TURN_RECORDS = 8192


class _Undecodable(NamedTuple):
    """A failure to deserialize the record at a partition's position.

    The failure is obsolete once `state.generation` changes, as it does after a seek.
    """

    state: PartitionState
    generation: int
    error: UndecodableRecord
    retry_at: float | None
    """After an outage, the loop time from which the record is decoded again."""
    raised: bool = False
    """Whether the application has seen the error. Until then, the record cannot be skipped."""
    raised_at: float = 0.0


class Consumer(Generic[K, V]):
    """Reads records from topics or partitions. Create one with `client.consumer()` and use it as a context manager.

    Only one caller at a time may wait for records; the other methods may be called concurrently. Reading, seeking and
    pausing raise `UsageError` before the consumer has started and `ClientClosed` after it has closed.
    """

    def __init__(
        self,
        cluster: Cluster,
        settings: ConsumerSettings,
        topics: Sequence[str] = (),
        partitions: Iterable[TopicPartition] = (),
        deserializer: RecordDeserializer | None = None,
        discovery: TopicDiscovery | None = None,
    ) -> None:
        self.settings = settings
        self._cluster = cluster
        self._topics = tuple(topics)
        self._partitions = tuple(partitions)
        if self._topics and self._partitions:
            raise UsageError("pass either topics or partitions, not both")
        self._discovery = discovery
        self._deserializer = deserializer
        self._skips_deserialization = False
        """Set during a group consumer's `run`, which needs the raw bytes to order records and write dead letters."""
        self._undecodable: _Undecodable | None = None
        self._fetcher: Fetcher | None = None
        self._chunk: Chunk | None = None
        self._collected = PollBuffer()
        """The records collected by the poll in progress."""
        self._reading = False
        self._yield_at = 0.0
        self._turn_records = 1
        """The target number of records per turn. Batches are decoded whole, so a turn may exceed it."""
        self._turn_started = 0.0
        self._max_poll_turns = sys.maxsize
        self._min_timestamp: int | None = None
        """If set, batches that hold only older records need not be decoded."""
        self._closed = False
        self._blocking_reader: Caller | None = None
        """The thread or task for which `flyq.sync` has last asked for records."""
        self._loop = asyncio.get_running_loop()

    # -- lifecycle ----------------------------------------------------------------------------------------

    async def __aenter__(self) -> Consumer[K, V]:
        await self.start()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.aclose()

    async def _leave(self, kind: type[BaseException] | None, *, is_reader: bool) -> None:
        """End a `with` block. `is_reader` says whether its task or thread is the one that read last."""
        await self.aclose()

    def _mark_processed(self) -> None:
        """Subclass hook: the application has handled every returned record."""

    async def _close_without_raising(self) -> None:
        await self.aclose()

    async def start(self) -> None:
        """Resolve the starting offsets and begin prefetching. Entering the context manager calls this.

        Raises:
            UnknownTopic: A topic does not exist.
            UnknownPartition: A partition does not exist.
            RequestTimedOut: The offset lookup took longer than `request_timeout_ms`.
            UsageError: The consumer was already started or closed.
        """
        self._cluster.check_loop()
        if self._fetcher is not None or self._closed:
            raise UsageError("the consumer was already started or closed")
        self._fetcher = Fetcher(self._cluster, self.settings)
        try:
            if self._discovery is not None:
                self._topics = await self._discovery.initial_topics()
                self._fetcher.resolver.unassigns_deleted_topics = True
            if self._topics:
                partitions = [
                    TopicPartition(topic, partition)
                    for topic in self._topics
                    for partition in range(len((await self._cluster.topic(topic)).partitions))
                ]
                self._fetcher.topics = self._topics
                await self._assign(partitions)
            elif self._partitions:
                await self._assign(self._partitions)
            if self._discovery is not None and not self._closed:
                self._discovery.start(self._discovered)
        except BaseException:
            await self.aclose()
            raise

    def _discovered(self, topics: Mapping[str, TopicView]) -> None:
        fetcher = self._require_fetcher()
        fetcher.topics = tuple(topics)
        fetcher.resolver.wake()

    def _stop_discovery(self) -> None:
        if self._discovery is not None and self._fetcher is not None:
            self._discovery.stop()
            self._discovery = None
            self._fetcher.resolver.unassigns_deleted_topics = False

    async def aclose(self) -> None:
        """Close the consumer immediately. Iteration ends, and other pending calls raise `ClientClosed`."""
        self._cluster.check_loop()
        self._closed = True
        self._stop_discovery()
        if self._fetcher is not None:
            self._fetcher.stop()
            self._fetcher.state.assign((), None)
        self._chunk = None

    @property
    def is_closed(self) -> bool:
        """Whether the consumer is closed."""
        return self._closed

    @property
    def _has_ended(self) -> bool:
        """Whether closing has finished."""
        return self._closed

    # -- assignment and positions -------------------------------------------------------------------------

    @checked
    async def assign(self, partitions: Iterable[TopicPartition]) -> None:
        """Replace the assignment.

        Args:
            partitions: The partitions to read. Those already assigned keep their position. New ones start according to
                `auto_offset_reset`; with `"none"`, call `seek` before reading.

        Raises:
            UnknownTopic: A topic does not exist.
            UnknownPartition: A partition does not exist.
            RequestTimedOut: The offset lookup took longer than `request_timeout_ms`.
        """
        self._require_fetcher().topics = ()
        self._stop_discovery()
        await self._assign(partitions)

    async def _assign(self, partitions: Iterable[TopicPartition]) -> None:
        fetcher = self._require_fetcher()
        topic_ids = await self._topic_ids(partitions)
        fetcher.state.assign(topic_ids.items(), RESET_POLICIES[self.settings.auto_offset_reset])
        fetcher.changed()
        await self._wait_for_positions(topic_ids)

    async def _topic_ids(self, partitions: Iterable[TopicPartition]) -> dict[TopicPartition, int]:
        topic_ids: dict[TopicPartition, int] = {}
        for topic, partition in partitions:
            view = await self._cluster.topic(topic)
            if not 0 <= partition < len(view.partitions):
                raise UnknownPartition(f"topic {topic} has partitions 0 to {len(view.partitions) - 1}, not {partition}")
            topic_ids[TopicPartition(topic, partition)] = view.topic_id
        return topic_ids

    @property
    def assignment(self) -> frozenset[TopicPartition]:
        """The partitions currently assigned to this consumer."""
        return frozenset(self._require_fetcher().state.partitions)

    def seek(self, partition: TopicPartition, offset: int) -> None:
        """Set the position of a partition.

        Args:
            partition: An assigned partition.
            offset: The next offset to read. If it is out of range when fetched, `auto_offset_reset` applies.

        Raises:
            UsageError: The partition is not assigned, or the offset is not a non-negative integer.
        """
        offset = plain_int(offset)
        if type(offset) is not int or offset < 0:
            raise UsageError(
                f"offset must be a non-negative integer, not {offset!r}; see seek_to_beginning and seek_to_end"
            )
        state = self._state(partition)
        self._require_fetcher().state.move(state, offset)
        self._collected.drop(state.tp)
        self._require_fetcher().changed()

    @checked
    async def seek_to_beginning(self, *partitions: TopicPartition) -> None:
        """Seek to the log start offset.

        Args:
            *partitions: The default is all assigned partitions.

        Raises:
            UsageError: A partition is not assigned to this consumer.
            RequestTimedOut: The offset lookup took longer than `request_timeout_ms`.
        """
        await self._seek_by_lookup(Reset(AT_EARLIEST), partitions)

    @checked
    async def seek_to_end(self, *partitions: TopicPartition) -> None:
        """Seek to the end offset, so that only new records are read.

        Args:
            *partitions: The default is all assigned partitions.

        Raises:
            UsageError: A partition is not assigned to this consumer.
            RequestTimedOut: The offset lookup took longer than `request_timeout_ms`.
        """
        await self._seek_by_lookup(Reset(AT_LATEST), partitions)

    @checked
    async def seek_to_time(self, timestamp_ms: int | datetime, *partitions: TopicPartition) -> None:
        """Seek to the first record at or after a timestamp, or to the end if there is none.

        Args:
            timestamp_ms: A `datetime`, or milliseconds since the Unix epoch.
            *partitions: The default is all assigned partitions.

        Raises:
            UsageError: A partition is not assigned, or the timestamp is not a non-negative integer of milliseconds.
            RequestTimedOut: The offset lookup took longer than `request_timeout_ms`.
        """
        timestamp_ms = to_timestamp("timestamp_ms", timestamp_ms)
        if type(timestamp_ms) is not int or timestamp_ms < 0:
            raise UsageError(
                f"timestamp_ms must be a non-negative integer (milliseconds since 1970), not {timestamp_ms!r}"
            )
        await self._seek_by_lookup(Reset(timestamp_ms), partitions)

    async def position(self, partition: TopicPartition) -> int:
        """Get the position of a partition, waiting for any pending offset lookup.

        Args:
            partition: An assigned partition.

        Returns:
            The offset of the next record to read. While `run` is paused, that is the first record that no handler has
            received.

        Raises:
            UsageError: A partition is not assigned to this consumer.
            RequestTimedOut: The offset lookup took longer than `request_timeout_ms`.
        """
        self._state(partition)
        await self._wait_for_positions([partition])
        return self._position_of(self._state(partition))

    def _position_of(self, state: PartitionState) -> int:
        return state.position

    @checked
    def pause(self, *partitions: TopicPartition) -> None:
        """Stop returning records from partitions until `resume` is called.

        In `run`, calls in progress finish, and no other record of these partitions starts. Retries wait too, unless a
        handler called this method.

        Args:
            *partitions: The default is all assigned partitions.

        Raises:
            UsageError: A partition is not assigned to this consumer.
        """
        fetcher = self._require_fetcher()
        states = self._states(partitions)
        for state in states:
            state.paused = True
            if self._is_partly_consumed(state):
                fetcher.state.refetch(state)  # discard the decoded records; they are fetched again after `resume`
        fetcher.changed()
        self._on_paused(states)

    @checked
    def resume(self, *partitions: TopicPartition) -> None:
        """Resume reading paused partitions.

        Args:
            *partitions: The default is all assigned partitions.

        Raises:
            UsageError: A partition is not assigned to this consumer.
        """
        states = self._states(partitions)
        for state in states:
            state.paused = False
        self._require_fetcher().changed()
        self._on_resumed(states)

    def _on_paused(self, states: list[PartitionState]) -> None:
        """A hook for subclasses that keep polled records."""

    def _on_resumed(self, states: list[PartitionState]) -> None:
        """See `_on_paused`."""

    def paused(self) -> frozenset[TopicPartition]:
        """Return the paused partitions."""
        return frozenset(tp for tp, state in self._require_fetcher().state.partitions.items() if state.paused)

    def high_watermark(self, partition: TopicPartition) -> int:
        """Get a partition's cached end offset, as `end_offsets` defines it, without sending a request.

        Args:
            partition: An assigned partition.

        Returns:
            The highest value that any fetch response has reported, or -1 before the first response.

        Raises:
            UsageError: A partition is not assigned to this consumer.
        """
        return self._state(partition).high_watermark

    @checked
    async def beginning_offsets(self, partitions: Iterable[TopicPartition]) -> dict[TopicPartition, int]:
        """Look up the first available offsets.

        Args:
            partitions: Any partitions, assigned or not.

        Returns:
            The log start offset of each partition.

        Raises:
            FlyqError: A topic or partition does not exist, or its leader did not respond in time.
        """
        return await self._offsets(dict.fromkeys(partitions, AT_EARLIEST))

    @checked
    async def end_offsets(self, partitions: Iterable[TopicPartition]) -> dict[TopicPartition, int]:
        """Look up the end offsets.

        Args:
            partitions: Any partitions, assigned or not.

        Returns:
            The offset up to which each partition can be read. That is its high watermark or, with `read_committed`,
            its last stable offset, where the oldest open transaction begins.

        Raises:
            FlyqError: A topic or partition does not exist, or its leader did not respond in time.
        """
        return await self._offsets(dict.fromkeys(partitions, AT_LATEST))

    @checked
    async def offsets_for_times(
        self, times: Mapping[TopicPartition, int | datetime]
    ) -> dict[TopicPartition, OffsetAndTimestamp | None]:
        """Look up offsets by timestamp.

        Args:
            times: For each partition, a `datetime` or milliseconds since the Unix epoch.

        Returns:
            For each partition, the first record at or after the timestamp, or None if there is none.

        Raises:
            UsageError: A timestamp is not a non-negative integer, or is evidently not in milliseconds.
            FlyqError: A topic or partition does not exist, or its leader did not respond in time.
        """
        return await self._offsets_for_times({tp: to_timestamp("times", time) for tp, time in times.items()})

    async def _offsets_for_times(
        self, timestamps: Mapping[TopicPartition, int]
    ) -> dict[TopicPartition, OffsetAndTimestamp | None]:
        if any(type(timestamp) is not int or timestamp < 0 for timestamp in timestamps.values()):
            raise UsageError("timestamps must be non-negative integers (milliseconds since 1970)")
        found = await list_offsets(self._cluster, timestamps, read_uncommitted=self.settings.read_uncommitted)
        raise_first_error(found)
        return {
            tp: OffsetAndTimestamp(result.offset, result.timestamp) if result.offset >= 0 else None
            for tp, result in found.items()
            if not isinstance(result, FlyqError)
        }

    def skip_corrupt(self) -> dict[TopicPartition, int]:
        """Skip the data that caused `UndecodableRecord`, `CorruptBatch`, `UnsupportedCodec` or `CorruptLog`.

        After `CorruptLog`, reading resumes where the broker can read its log again, which may skip intact records.
        A record that failed because of an outage (`UndecodableRecord.retry_after`) is not skipped.

        Returns:
            The new position of each affected partition.
        """
        fetcher = self._require_fetcher()
        skipped: dict[TopicPartition, int] = {}
        if (failed := self._current_undecodable()) is not None and failed.raised:
            if failed.retry_at is not None:
                return skipped
            self._undecodable = None
            failed.state.position = failed.error.record.offset + 1
            # Pass the record to `_deliver`, so that a group consumer commits past it as if it had been returned.
            if self._deliver({failed.state.tp: [failed.error.record]}):
                skipped[failed.state.tp] = failed.state.position
            fetcher.changed()
            return skipped
        for tp, state in fetcher.state.partitions.items():
            if state.ready or self._is_partly_consumed(state):
                continue  # the application has not reached the error yet
            if isinstance(state.error, (CorruptBatch, CorruptLog, UnsupportedCodec)):
                offset = fetcher.state.skip(state)
                if offset >= 0:
                    skipped[tp] = offset
        fetcher.changed()
        return skipped

    # -- records ------------------------------------------------------------------------------------------

    def __aiter__(self) -> AsyncIterator[ConsumerRecord[K, V]]:
        """Iterate over records until the consumer is closed. Raises the same errors as `getmany`."""
        current: list[Cursor] = []
        records: AsyncIterator[AnyRecord] = with_shortcut(self._iterate(current), current)
        return records

    async def _iterate(self, current: list[Cursor]) -> AsyncIterator[AnyRecord]:
        while not self._closed:
            try:
                record, cursor = await self._next_records()
            except ClientClosed:
                return
            current.append(cursor)
            try:
                yield record
                for record in cursor:
                    yield record
            finally:
                current.clear()
            del cursor  # so that the cursor's batches do not stay in memory while waiting for more records
            self._on_poll()

    async def _next_records(self) -> tuple[AnyRecord, Cursor]:
        """Wait for a record. Return it with a cursor over the decoded records that follow it."""
        while True:
            self._on_poll()
            self._resize_turn()
            chunk = await self._next_chunk(None)
            if chunk is not None and (cursor := self._open_cursor(chunk)) is not None:
                record = chunk.records[chunk.at]
                self._mark_returned(chunk, chunk.at + 1, record)
                if chunk.at < len(chunk.records):
                    chunk.state.cursor_closer = partial(self._close_cursor, chunk, cursor)
                return record, cursor

    def _resize_turn(self) -> None:
        """Size turns to last about `_YIELD_INTERVAL`. For a slow application, that is one batch per turn."""
        chunk = self._chunk
        if chunk is not None and chunk.is_valid and chunk.at == len(chunk.records):
            records_per_interval = int(chunk.at * _YIELD_INTERVAL / max(stopwatch() - self._turn_started, 1e-6))
            self._turn_records = max(1, min(records_per_interval, 2 * self._turn_records, _MAX_TURN_RECORDS))

    def _open_cursor(self, chunk: Chunk) -> Cursor | None:
        """Return a cursor that starts after the chunk's next record. A subclass returns None to withhold the record."""
        return Cursor(chunk.records, chunk.at + 1)

    def _close_cursor(self, chunk: Chunk, cursor: Cursor) -> None:
        """Stop the cursor, and move the position past the records that it has yielded."""
        if (end := cursor.stop()) > chunk.at:
            self._mark_returned(chunk, end, chunk.records[end - 1])

    def _mark_returned(self, chunk: Chunk, end: int, last: ConsumerRecord) -> None:
        """Move the position past the records from index `chunk.at` to `end`, which iteration has returned."""
        chunk.at = end
        chunk.state.position = last.offset + 1 if end < len(chunk.records) else chunk.next_offset

    async def getone(self) -> ConsumerRecord[K, V]:
        """Wait for one record.

        Returns:
            The next record of any assigned partition.

        Raises:
            FlyqError: See `getmany`.
        """
        self._on_poll()
        self._resize_turn()
        while True:
            chunk = await self._next_chunk(None)
            if chunk is not None and (found := self._deliver({chunk.state.tp: chunk.take(1)})):
                return found[chunk.state.tp][0]

    async def getmany(
        self, *, timeout_ms: int | timedelta = 0, max_records: int | None = None
    ) -> dict[TopicPartition, list[ConsumerRecord[K, V]]]:
        """Read the available records. A cancelled call consumes nothing.

        Args:
            timeout_ms: How long to wait for the first record, in milliseconds.
            max_records: The maximum number of records. The default is `max_poll_records`.

        Returns:
            Records by partition. The dictionary is empty if none arrived in time, even if brokers are unreachable.

        Raises:
            CorruptBatch: The next batch is corrupt. See `skip_corrupt`.
            UndecodableRecord: A deserializer failed on the next record. See `skip_corrupt`.
            ListenerFailed: The rebalance listener has raised.
            OffsetOutOfRange: The position is not in the log and `auto_offset_reset` is `"none"`.
            UsageError: An argument is out of range, or another call is already waiting for records.
            FlyqError: Any other error that cannot be retried, such as `UnknownTopic`.
        """
        limit = self.settings.max_poll_records if max_records is None else max_records
        if not isinstance(timeout_ms, (int, float, timedelta, Real)):
            raise wrong_type("timeout_ms", "int | timedelta", timeout_ms)
        if not isinstance(limit, (int, Real)):
            raise wrong_type("max_records", "int | None", limit)
        timeout_ms = to_ms(timeout_ms)
        if limit < 1 or timeout_ms < 0:
            raise UsageError("max_records must be at least 1 and timeout_ms at least 0")
        self._on_poll()
        collected = PollBuffer()
        await self._collect(collected, limit, self._loop.time() + timeout_ms / 1000, wait_for_first_only=True)
        return self._deliver(collected.records)

    @checked
    async def batches(
        self, *, max_records: int | None = None, timeout_ms: int | timedelta | None = None
    ) -> AsyncIterator[ConsumerBatch[K, V]]:
        """Iterate over batches of records until the consumer is closed.

        Args:
            max_records: The maximum number of records in a batch. The default is `max_poll_records`.
            timeout_ms: How long a batch may wait to fill after its first record, in milliseconds. None does not wait.

        Yields:
            Batches of at least one record.

        Raises:
            UsageError: `max_records` or `timeout_ms` is out of range.
            FlyqError: See `getmany`.
        """
        limit = self.settings.max_poll_records if max_records is None else max_records
        timeout_ms = to_ms(timeout_ms)
        if limit < 1 or (timeout_ms is not None and timeout_ms < 0):
            raise UsageError("max_records must be at least 1 and timeout_ms at least 0")
        while not self._closed:
            self._on_poll()
            collected = PollBuffer()
            try:
                await self._collect(collected, limit, None, wait_for_first_only=True)
                if timeout_ms:
                    await self._collect(
                        collected, limit, self._loop.time() + timeout_ms / 1000, wait_for_first_only=False
                    )
            except ClientClosed:
                return
            if records := self._deliver(collected.records):
                yield self._batch(records)

    @checked
    async def backwards(self, count: int, *partitions: TopicPartition) -> AsyncIterator[ConsumerRecord[K, V]]:
        """Iterate over the latest records, newest first, without changing positions.

        Args:
            count: The maximum number of records in total.
            *partitions: The default is all assigned partitions.

        Yields:
            Records ordered by offset within a partition and by timestamp across partitions.

        Raises:
            UsageError: `count` is not a non-negative integer.
            FlyqError: A partition cannot be read.
        """
        if type(count) is not int or count < 0:
            raise UsageError(f"count must be a non-negative integer, not {count!r}")
        tps = tuple(map(TopicPartition._make, partitions)) or tuple(self._require_fetcher().state.partitions)
        records: AsyncIterator[AnyRecord] = read_backwards(self._cluster, self.settings, tps, count)
        deserializer, seconds = self._deserializer, self._cluster.settings.request_timeout_ms / 1000
        async for record in records:
            yield record if deserializer is None else await deserializer.deserialize_waiting(record, seconds)

    async def commit(self, offsets: Mapping[TopicPartition, int | OffsetAndMetadata] | None = None) -> None:
        """Commit offsets. If the commit fails for one partition, the others are still committed.

        Requires a `group_id`; otherwise it raises `UsageError`.

        Args:
            offsets: The next offset to read in each partition. The default commits all records returned so far.

        Raises:
            CommitFailed: A partition is no longer assigned to this consumer.
            OffsetConflict: Another consumer committed to a manually assigned partition.
            RequestTimedOut: The outcome is unknown.
            OffsetOutOfRange: An offset is past the end of its partition. Nothing was committed.
            UsageError: An offset or its metadata is invalid, or a transaction is open. Nothing was committed.
        """
        raise _group_required("commit")

    async def committed(self, *partitions: TopicPartition) -> dict[TopicPartition, OffsetAndMetadata | None]:
        """Fetch the group's committed offsets, including every commit acknowledged before this call.

        After an `OffsetConflict`, calling this lets the next commit overwrite the returned offsets.

        Requires a `group_id`; otherwise it raises `UsageError`.

        Args:
            *partitions: The default is all assigned partitions.

        Returns:
            The committed offset of each partition, or None if it has none.

        Raises:
            FlyqError: A topic or partition does not exist, or the coordinator did not respond in time.
        """
        raise _group_required("committed")

    @checked
    async def run(
        self,
        handler: Handler[K, V] | ProducingHandler[K, V] | BatchHandler[K, V] | ProducingBatchHandler[K, V],
        *,
        concurrency: int = 64,
        ordering: Ordering = "key",
        retry: Retry | None = None,
        dead_letter_topic: str | None = None,
        shutdown_timeout_ms: int | timedelta = 5_000,
        handle_sigterm: bool = True,
        executor: Executor | None = None,
        exactly_once: Producer[Any, Any] | None = None,
        producer: Producer[Any, Any] | None = None,
        context_scope: Literal["call", "thread", "shared"] = "call",
        batch_size: int | None = None,
        batch_wait_ms: int | timedelta = 0,
        rate_limit: str | None = None,
    ) -> None:
        """Call `handler(record)` for every record until the consumer is closed, SIGTERM or cancellation.

        `flyq.sync` takes only plain functions, and calls them in `concurrency` threads or in `executor`. Ctrl-C
        interrupts its call at once, and the records in flight finish in the background.

        Commits every `auto_commit_interval_ms`, never past an unfinished record. A record's handler never starts
        before the earlier records of its key (or partition) are finished, even while the run is stopping or failing.

        Requires a `group_id`; otherwise it raises `UsageError`.

        Args:
            handler: A coroutine function or a plain function. With asyncio and no `executor`, a plain function blocks
                the event loop and handles one record at a time. If a coroutine function returns a coroutine, that is
                awaited too; a task or future that it returns is not.
            concurrency: The maximum number of records in flight.
            ordering: `"key"` or `"partition"`: which records are handled one at a time, in order.
            retry: When to call a handler again after it raised. The default is `Retry()`.
            dead_letter_topic: The topic that receives a record after its last attempt.
            shutdown_timeout_ms: How long records in flight may take once the run is stopping.
            handle_sigterm: Stop on SIGTERM, if called in the main thread and no other signal handler is set.
            executor: A thread or process pool in which to call a plain function. The caller shuts it down.
            exactly_once: A producer with a `transactional_id`. The records that handlers send with it are committed
                every 100 ms, in one transaction with the dead letters and the consumer's offsets.
            producer: Passed to the handler as its `producer` argument. An attempt then succeeds only once the records
                that it sent are stored. With `exactly_once`, it must be the same producer.
            context_scope: With `"call"`, each call has a copy of the caller's context variables. With `"thread"`, each
                thread of the pool inherits none, and keeps its own from call to call. `"shared"` is like `"call"`, but
                all calls use the caller's Flask context.
            batch_size: Call the handler with a list of up to this many records of one partition, in order. A partition
                has one call at a time, whatever `ordering` is, and the other arguments apply to a list as to a record.
                After its last attempt, its records are handled in lists of one, and only those become dead letters.
                It counts records, not bytes as for a producer.
            batch_wait_ms: How long the first record of a list that is not full waits for more.
            rate_limit: The most calls per second, minute or hour, such as `"5/s"`, `"100/m"` or `"1000/h"`, including
                retries. The calls are evenly spaced.

        Raises:
            HandlerFailed: A record was neither handled nor sent to the dead-letter topic. It is not committed.
                Also raised if handlers that exceeded `max_poll_interval_ms` still run and prevent progress.
            UnknownTopic: The dead-letter topic does not exist. No record has been handled.
            InvalidConfig: The dead-letter topic is compacted.
            UsageError: An argument is invalid, or `run` is already active.
            FencedProducer: With `exactly_once`: a newer producer has the same `transactional_id`.
            TransactionAborted: With `exactly_once`: an offset was rejected, or the output of the record that
                `details` names cannot be written and was not sent to the dead-letter topic.
            OutcomeUnknown: With `exactly_once`: the last commit is not confirmed.
            FlyqError: As `getmany`.
        """
        settings = RunSettings.of(
            concurrency=concurrency,
            handle_sigterm=handle_sigterm,
            executor=executor,
            ordering=ordering,
            exactly_once=exactly_once,
            retry=retry,
            dead_letter_topic=dead_letter_topic,
            shutdown_timeout_ms=shutdown_timeout_ms,
            producer=producer,
            context_scope=context_scope,
            batch_size=batch_size,
            batch_wait_ms=batch_wait_ms,
            rate_limit=rate_limit,
        )
        await self._run_handler(handler, settings)

    async def _run_handler(self, handler: Callable[..., Any] | None, settings: RunSettings) -> None:
        raise _group_required("run")

    def _offset_source(self, cluster: Cluster) -> OffsetSource:
        """Return the object that transactions use to commit this consumer's offsets. `cluster` is the producer's."""
        raise _group_required("add_offsets")

    def _on_poll(self) -> None:
        """Subclass hook: the application is polling, so the previous records count as processed."""

    def _deliver(self, collected: _Records) -> _Records:
        """Subclass hook: return the subset of `collected` that may be delivered to the application."""
        return collected

    def _batch(self, collected: _Records) -> ConsumerBatch[K, V]:
        return ConsumerBatch([record for records in collected.values() for record in records])

    # -- collecting and decoding records ------------------------------------------------------------------

    async def _collect(
        self, collected: PollBuffer, limit: int, deadline: float | None, *, wait_for_first_only: bool
    ) -> None:
        """Add records to `collected` until it holds `limit` or the deadline passes.

        With `wait_for_first_only`, return as soon as there are records and no more are buffered. Cancellation restores
        the positions. An error is raised only if `collected` is empty; otherwise the next call raises it.
        """
        limit = int(min(limit, sys.maxsize))  # the setting may be a float
        # Limit the records per turn, so that one partition does not fill the whole result.
        if self._fetcher is not None:
            self._turn_records = max(1, min(limit // (len(self._fetcher.state.partitions) or 1), _MAX_TURN_RECORDS))
        previous, self._collected = self._collected, collected
        try:
            turns = 0
            while collected.count < limit and turns < self._max_poll_turns:
                turns += 1
                chunk = await self._next_chunk(0.0 if collected.count and wait_for_first_only else deadline)
                if chunk is None:
                    return
                collected.add(chunk, limit - collected.count)
        except asyncio.CancelledError:
            self._restore_positions(collected)
            raise
        except FlyqError:
            if not collected.count:
                raise
            self._mark_undecodable_unseen()
        finally:
            self._collected = previous

    def _restore_positions(self, collected: PollBuffer) -> None:
        if self._fetcher is None:
            return
        for state, position in collected.starts():
            self._fetcher.state.move(state, position)
        self._fetcher.changed()

    def _rewind_undelivered(self, tp: TopicPartition, offset: int) -> None:
        """Rewind to `offset`, so that records that were fetched but never reached the application are read again."""
        # An abort or a seek may have rewound the partition further since then.
        if tp in self.assignment and self._state(tp).position > offset:
            self.seek(tp, offset)

    def _is_partly_consumed(self, state: PartitionState) -> bool:
        """Whether the current chunk belongs to this partition and still has records to return."""
        chunk = self._chunk
        return chunk is not None and chunk.state is state and chunk.is_valid and chunk.at < len(chunk.records)

    async def _next_chunk(self, deadline: float | None) -> Chunk | None:
        """Return the current chunk if it has records left, or else decode the next one.

        Returns None once the deadline has passed; a deadline of 0 does not wait. Raises a partition's error once that
        partition is next and has no buffered records.
        """
        chunk = self._chunk
        if chunk is not None and chunk.is_valid:
            if chunk.at < len(chunk.records):
                return chunk
            chunk.state.position = chunk.next_offset
        self._chunk = chunk = None
        if self._reading:
            raise UsageError("another task is already reading from this consumer; only one may read at a time")
        self._reading = True
        try:
            return await self._decode_next(deadline)
        finally:
            self._reading = False

    async def _decode_next(self, deadline: float | None) -> Chunk | None:
        fetcher = self._require_fetcher()
        while True:
            if stopwatch() >= self._yield_at:
                await asyncio.sleep(0)
                self._yield_at = stopwatch() + _YIELD_INTERVAL
            fetcher = self._require_fetcher()
            self._raise_pending_error()
            if self._undecodable and (failed := self._current_undecodable()) and not failed.state.paused:
                if not await self._retry_or_raise(failed, deadline):
                    return None
                continue
            state = fetcher.state.next_ready()
            if state is None:
                if fetcher.resolver.flag_missing_positions():
                    continue  # raise the error that `flag_missing_positions` has set
                fetcher.send_fetches()
                if deadline is not None and deadline <= self._loop.time():
                    return None
                if not await fetcher.wait(deadline):
                    return None
                self._yield_at = stopwatch() + _YIELD_INTERVAL
            elif state.ready:
                chunk = await self._decode(fetcher, state)
                if chunk is not None:
                    self._chunk = chunk
                    return chunk
            elif fetcher.state.retry_corrupt(state, self._loop.time()):
                fetcher.send_fetches()
            elif state.error is not None and not fetcher.resolver.recover(state):
                raise state.error.with_traceback(None)

    async def _retry_or_raise(self, failed: _Undecodable, deadline: float | None) -> bool:
        """Raise the failure, unless it is an outage that the application has seen and there is time to wait.

        A schema registry is waited for like a broker, without an error. Return False if the deadline ends that wait.
        """
        awaits_registry = (cause := unavailable_schema(failed.error)) is not None and cause.is_transient
        if (failed.raised or awaits_registry) and (retry_at := failed.retry_at) is not None:
            if (now := self._loop.time()) >= retry_at:
                self._undecodable = None
                return True
            if deadline is not None and not awaits_registry:  # a loop that skips and polls again must not be a busy one
                deadline = max(deadline, failed.raised_at + MIN_RETRY_SECONDS)
            if deadline is None or now < deadline:
                await self._require_fetcher().wait(retry_at if deadline is None else min(retry_at, deadline))
                return True
            if awaits_registry:
                return False
        self._undecodable = failed._replace(raised=True, raised_at=self._loop.time())
        raise failed.error.with_traceback(None)

    async def _decode(self, fetcher: Fetcher, state: PartitionState) -> Chunk | None:
        """Decode a partition's next batches. Return None if they have no records or the position has moved.

        Each item of `state.ready` is a *run* of prefetched batches. `state.decoded` is the number of bytes already
        decoded from the first run.
        """
        data, generation = state.ready[0][state.decoded :], state.generation
        header = parse_header(data)
        # `moved_to` is the position set by the last seek or offset reset. Decode only one batch there, so that the
        # other partitions need not wait long.
        max_records = 1 if state.position == state.moved_to else self._turn_records
        arguments = (state.tp, data, state.position, max_records, self.settings)
        self._turn_started = stopwatch()
        try:
            if self._min_timestamp is not None and (skipped := skip_older(data, self._min_timestamp)):
                records, size, next_offset = skipped
            else:
                records, size, next_offset = read_inline(*arguments) or await in_own_thread(read_run, *arguments)
        except (CorruptBatch, UnsupportedCodec) as error:
            if state.generation != generation:
                return None
            if not fetcher.state.refetch_converted(state, header):
                error_with_partition = type(error)(
                    f"{state.tp}: {error.message}; call skip_corrupt() to skip the batch", error.details
                )
                fetcher.state.mark_corrupt(state, error_with_partition, header)
                self._cluster.events.emit(
                    "corrupt_batch", error_with_partition.message, topic=state.tp.topic, partition=state.tp.partition
                )
            fetcher.send_fetches()
            return None
        if state.generation != generation or state.paused:
            return None
        # Include any empty batches that follow, such as transaction markers, so that the position can reach the end
        # offset when the last record is returned.
        size, next_offset = skip_empty(data, size, next_offset)
        if self._deserializer is not None and not self._skips_deserialization:
            records, failure = self._deserializer.until_error(records[:])
            if failure is not None:  # keep the record's batch buffered, so that `skip_corrupt` needs no new fetch
                retry_at = None if failure.retry_after is None else self._loop.time() + failure.retry_after
                self._undecodable = _Undecodable(state, generation, failure, retry_at)
                size, next_offset = 0, failure.record.offset
                while (header := parse_header(data, size)).next_offset <= next_offset:
                    size += header.size
        if fetcher.state.take(state, size):
            fetcher.send_fetches()
        if not records:
            # These batches have no records to return. Remember their offsets, so that a commit can move past them.
            first = state.compacted_offsets.start if state.compacted_offsets.stop == state.position else state.position
            state.compacted_offsets = range(first, next_offset)
            state.position = next_offset
            return None
        state.compacted_offsets = range(records[-1].offset + 1, next_offset)
        return Chunk(state, records, next_offset)

    def _current_undecodable(self) -> _Undecodable | None:
        """Return the deserialization failure, if the failed record is at its partition's current position."""
        failed = self._undecodable
        if failed is None or failed.generation != failed.state.generation:
            return None
        return failed if failed.state.position == failed.error.record.offset else None

    def _mark_undecodable_unseen(self) -> None:
        """Mark the deserialization error as not yet seen by the application, because it was caught internally."""
        if self._undecodable is not None:
            self._undecodable = self._undecodable._replace(raised=False)

    def _raise_pending_error(self) -> None:
        """Subclass hook: raise any error that must be reported before more records are returned."""

    # -- helpers ------------------------------------------------------------------------------------------

    def _require_fetcher(self) -> Fetcher:
        if self._closed:
            raise ClientClosed("the consumer is closed")
        self._cluster.check_open()
        if self._fetcher is None:
            raise UsageError("the consumer is not started; use it in `async with`, or await start()")
        return self._fetcher

    def _state(self, partition: TopicPartition) -> PartitionState:
        try:
            return self._require_fetcher().state.partitions[partition]
        except (KeyError, TypeError):
            if not isinstance(partition, tuple) or not is_partition(partition):
                raise wrong_type("partition", "TopicPartition", partition) from None
            raise UsageError(f"{TopicPartition(*partition)} is not assigned to this consumer") from None

    def _states(self, partitions: Sequence[TopicPartition]) -> list[PartitionState]:
        if not partitions:
            return list(self._require_fetcher().state.partitions.values())
        return [self._state(partition) for partition in partitions]

    async def _seek_by_lookup(self, reset: Reset, partitions: Sequence[TopicPartition]) -> None:
        fetcher = self._require_fetcher()
        states = self._states(partitions)
        for state in states:
            fetcher.state.look_up(state, reset)
            self._collected.drop(state.tp)
        fetcher.changed()
        await self._wait_for_positions([state.tp for state in states])

    async def _wait_for_positions(self, partitions: Iterable[TopicPartition]) -> None:
        """Wait for the pending offset lookups of these partitions. Raises a lookup's error, or `RequestTimedOut`."""
        fetcher = self._require_fetcher()
        deadline = self._loop.time() + self._cluster.settings.request_timeout_ms / 1000
        while True:
            states = [s for tp in partitions if (s := fetcher.state.partitions.get(tp)) is not None]
            waiting = [state for state in states if state.reset is not None]
            for state in waiting:
                if state.error is not None:
                    raise state.error
            if not waiting:
                return
            if not await fetcher.wait(deadline):
                message = f"timed out looking up the position of {waiting[0].tp}"
                raise RequestTimedOut(self._cluster.explain(message, waiting[0].last_retriable_error))
            self._require_fetcher()

    async def lag(self) -> dict[TopicPartition, Lag]:
        """Measure how far the consumer's positions are behind the high watermarks.

        Returns:
            The lag of each assigned partition that has a position.

        Raises:
            FlyqError: A topic or partition does not exist, or its leader did not respond in time.
        """
        states = self._require_fetcher().state.partitions.values()
        positions = {state.tp: state.position for state in states if state.position >= 0}
        return await lag_of(self._cluster, positions, read_uncommitted=self.settings.read_uncommitted)

    async def _offsets(self, timestamps: Mapping[TopicPartition, int]) -> dict[TopicPartition, int]:
        found = await list_offsets(self._cluster, timestamps, read_uncommitted=self.settings.read_uncommitted)
        raise_first_error(found)
        return {tp: result.offset for tp, result in found.items() if not isinstance(result, FlyqError)}


def _group_required(method: str) -> UsageError:
    return UsageError(f"{method}() requires a consumer group; pass group_id to client.consumer()")
