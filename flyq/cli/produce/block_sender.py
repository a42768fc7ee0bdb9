"""Sends the records of `flyq produce`, and counts their results once for each batch.

A record that the producer does not accept at once, because it is too large or the buffer is full, is sent on its own.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from itertools import groupby
from typing import TYPE_CHECKING, Any, NamedTuple

from flyq.cli.common.output import note
from flyq.cli.produce.backlog import Backlog
from flyq.cli.produce.outcome import Outcome
from flyq.client.producer.batch import Batch, Delivery
from flyq.client.producer.results import RecordLocations
from flyq.host.clock import SystemClock
from flyq.model.errors import DeserializeError, MetadataError, UsageError
from flyq.records.message import Message
from flyq.registry.copies import Note

if TYPE_CHECKING:
    from flyq.client.producer.producer import Producer

_STEP_RECORDS = 1000
"""After this many records, the event loop runs."""
_MIN_RUN_RECORDS = 4
"""Fewer records are cheaper to send one by one."""
_clock = SystemClock()


class Block(NamedTuple):
    """Consecutive records of the input: either all values (`bytes`), or all of type `Message`."""

    records: list[Any]
    lines: Sequence[int]
    """The line on which each record starts."""
    partitions: dict[int, int]
    """The partition that the input names for a record, by the record's index."""
    notes: Mapping[int, Mapping[str, Note]] = {}
    """What a dump says about a record's key and value, by the record's index."""


class _Run(NamedTuple):
    """Records that were enqueued together. It does not refer to their data, which is freed when a batch is encoded."""

    first_number: int
    lines: Sequence[int]
    locations: RecordLocations
    named_partitions: list[int | None]
    """Empty if there is nothing to compare."""
    mean_size: float
    enqueued_at: float


class BlockSender:
    """Sends records in order, to `partition` or to the partition that each one names.

    A record's key takes precedence over the partition that it names, except with `keep_partitions`.
    """

    def __init__(
        self,
        producer: Producer,
        topic: str,
        outcome: Outcome,
        *,
        partition: int | None = None,
        keep_partitions: bool = False,
    ) -> None:
        self._producer = producer
        self._topic = topic
        self._outcome = outcome
        self._partition = partition
        self._keep_partitions = keep_partitions
        self._has_moved_key = False
        self._backlog = Backlog(lambda: producer.buffered_bytes)

    async def send(self, block: Block) -> bool:
        """Enqueue the records, and return whether the load can continue.

        The first record is flushed so that a metadata error, such as a missing topic, ends the load immediately.
        An unreachable broker ends it at any point.
        """
        outcome, index = self._outcome, 0
        for partition, stop in self._destinations(block):
            while index < stop:
                appended = self._append(block, index, stop, partition)
                if not appended:
                    await self._send_one(block, index, partition)
                index += appended or 1
                if outcome.started == 1:
                    await self._producer.flush()
                    if isinstance(outcome.first_error, MetadataError):
                        return False
                if appended and outcome.started % _STEP_RECORDS == 0:
                    await self._backlog.wait_for_room()
                if outcome.unreachable_error is not None:
                    return False
        return True

    def _destinations(self, block: Block) -> Iterator[tuple[int | None, int]]:
        """For each series of records with the same `partition` argument, yield that argument and the end index."""
        if not block.partitions:
            yield self._partition, len(block.records)
            return
        stop = 0
        for partition, same in groupby(
            block.partitions.get(index) if self._keep_partitions or record.key is None else None
            for index, record in enumerate(block.records)
        ):
            stop += len(list(same))
            yield partition, stop

    def _append(self, block: Block, start: int, stop: int, partition: int | None) -> int:
        """Enqueue records from `start` without waiting, at most to the end of the step. Return their number."""
        outcome = self._outcome
        if stop - start < _MIN_RUN_RECORDS or not outcome.started or outcome.unreachable_error is not None:
            return 0
        stop = min(stop, start + _STEP_RECORDS - outcome.started % _STEP_RECORDS)
        locations = self._producer._append_many(self._topic, block.records, slice(start, stop), partition)
        if locations is None or not (count := len(locations.batches)):
            return 0
        stop, first_number = start + count, outcome.started + 1
        records = block.records[start:stop]
        if type(records[0]) is bytes:
            size = sum(map(len, records))
        else:
            size = sum([len(record.value or b"") + len(record.key or b"") for record in records])
        named = list(map(block.partitions.get, range(start, stop))) if block.partitions and partition is None else []
        self._watch(_Run(first_number, block.lines[start:stop], locations, named, size / count, _clock.monotonic()))
        return count

    def _warn_of_moved_key(self, number: int, old: int, new: int) -> None:
        if not self._has_moved_key:
            self._has_moved_key = True
            note(
                f"flyq: warning: keys change partition: record {number} came from partition {old} and went to {new}; "
                "to prevent that, use --keep-partitions and a topic with as many partitions as the source"
            )

    def _watch(self, run: _Run) -> None:
        """Follow the first record in each batch. The run's other records in that batch come directly after it."""
        batches, indexes = run.locations
        pairs = zip(batches, run.named_partitions, strict=False)
        with_moved_keys = {batch for batch, named in pairs if named is not None and named != batch.partition}
        first = 0
        for batch, count in Counter(batches).items():  # in order of first appearance
            first = batches.index(batch, first)
            self._outcome.add_pending(run.first_number + first, run.lines[first])
            on_done = partial(self._on_batch, run, first, count, batch in with_moved_keys)
            Delivery(batch, indexes[first]).add_done_callback(on_done)
        self._outcome.start_many(run.lines)

    def _on_batch(self, run: _Run, first: int, count: int, has_moved_key: bool, delivery: Delivery) -> None:
        batch = run.locations.batches[first]
        if batch.error is not None or batch.moved or (has_moved_key and not self._has_moved_key):
            self._count_each(run, batch)
        else:
            self._outcome.succeed(run.first_number + first, round(run.mean_size * count), delivery.result(), count)
        self._backlog.on_result(_clock.monotonic() - run.enqueued_at)

    def _count_each(self, run: _Run, batch: Batch) -> None:
        positions = [position for position, other in enumerate(run.locations.batches) if other is batch]
        for position in positions:
            self._outcome.add_pending(run.first_number + position, run.lines[position])
        for position in positions:
            named = run.named_partitions[position] if run.named_partitions else None
            delivery = Delivery(batch, run.locations.indexes[position])
            self._on_delivery(run.first_number + position, round(run.mean_size), named, delivery)

    async def _send_one(self, block: Block, index: int, partition: int | None) -> None:
        record = block.records[index]
        message = Message(record) if type(record) is bytes else record
        number = self._outcome.start(block.lines[index])
        try:
            delivery = await self._producer.send(
                self._topic,
                message.value,
                key=message.key,
                headers=message.headers,
                partition=partition,
                timestamp=message.timestamp,
            )
        except (DeserializeError, UsageError) as error:  # this record cannot be sent; others may
            self._outcome.fail(number, error)
            return
        size = len(message.value or b"") + len(message.key or b"")
        delivery.add_done_callback(partial(self._on_delivery, number, size, block.partitions.get(index)))

    def _on_delivery(self, number: int, size: int, named_partition: int | None, delivery: Delivery) -> None:
        if (error := delivery.exception()) is not None:
            self._outcome.fail(number, error)
            return
        result = delivery.result()
        self._outcome.succeed(number, size, result)
        if named_partition is not None and result.partition != named_partition:
            self._warn_of_moved_key(number, named_partition, result.partition)
