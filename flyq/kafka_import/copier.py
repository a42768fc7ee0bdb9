"""Copies records from Kafka's leaders to FlyQ's.

Memory does not depend on the data's size: `CONCURRENCY` workers each hold one fetch response, and only one of those
may be larger than requested, which happens for a single large batch. At most one batch is decompressed at a time.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack
from functools import partial
from itertools import zip_longest

from flyq.client.bulk.concurrency import CONCURRENCY, for_each
from flyq.host.allocator import release_freed_memory
from flyq.host.clock import Clock
from flyq.kafka.errors import Code
from flyq.kafka.tables.fetch import FetchPartitionResult
from flyq.kafka_import.batches import CHUNK_BYTES, Chunk, Translation, too_large
from flyq.kafka_import.destination import Destination
from flyq.kafka_import.plan import PartitionCopy
from flyq.kafka_import.report import Report
from flyq.kafka_import.schemas import SchemaIds
from flyq.kafka_import.source.cluster import Source
from flyq.kafka_import.source.logs import describe_logs, fetch
from flyq.kafka_import.state import StateFile
from flyq.model.errors import FlyqError, FrameTooLarge, NotAvailable

_PARTITIONS_PER_FETCH = 32
_MIN_FRACTION = 1 / 64
_SERVER_ERROR_RETRIES = 5


class Copier:
    """Methods raise `FlyqError` if a cluster stays unavailable. Any other error of a partition fails only its topic."""

    def __init__(
        self, source: Source, flyq: Destination, state: StateFile, report: Report, clock: Clock, *, check_records: bool
    ) -> None:
        self._source, self._flyq, self._state, self._report = source, flyq, state, report
        self._clock, self._check_records = clock, check_records
        self.schema_ids = SchemaIds()
        self._large_response = asyncio.Lock()
        self._translating = asyncio.Lock()
        self._goals: dict[PartitionCopy, int] = {}
        self._outdated: set[PartitionCopy] = set()
        """Partitions to describe before their next fetch. A new leader's log may differ from the copy."""
        self._fractions: dict[PartitionCopy, float] = {}
        """The size of the next fetch that starts with a partition, relative to the largest size."""
        self._server_errors: Counter[PartitionCopy] = Counter()
        """Each partition's consecutive fetches with UNKNOWN_SERVER_ERROR."""

    async def describe(self, copies: Sequence[PartitionCopy]) -> None:
        """Look up Kafka's bounds, and check that the copies still match its logs."""
        await self._source.retrying(partial(self._describe, copies))

    async def copy_all(self, copies: Sequence[PartitionCopy], on_progress: Callable[[int, int], None]) -> None:
        """Copy up to the described last stable offsets. `on_progress` receives the offsets done, and their total."""
        self._goals = {copy: copy.kafka.stable for copy in copies if copy.kafka}
        done, total = 0, sum(map(self._remaining, copies))

        async def copy_together(together: list[PartitionCopy]) -> None:
            nonlocal done
            while before := sum(map(self._remaining, together)):
                await self._step(together)
                done += before - sum(map(self._remaining, together))
                on_progress(done, total)

        on_progress(done, total)
        await for_each(fetch_sets([copy for copy in copies if self._remaining(copy)]), copy_together)

    async def follow_starts(self, copies: Sequence[PartitionCopy]) -> None:
        """Delete the records that Kafka has deleted. An emptied partition has nothing to fetch, so it gets holes."""
        translations = {}
        for copy in copies:
            if copy.kafka and copy.start < copy.kafka.start and not copy.topic.failed:
                translations[copy] = translation = Translation(copy.end)
                # Only the end is sure to be a batch boundary, at which a later run can continue.
                if copy.end < copy.kafka.start == copy.kafka.end:
                    translation.skip_to(copy.kafka.end)
                    translation.epochs.append((-1, copy.end))
                else:
                    translation.chunks.append(Chunk(copy.end, copy.end))
        await self._append_all(translations)

    def fail(self, copy: PartitionCopy, error: FlyqError) -> None:
        copy.topic.failed = True
        self._report.fail(copy.tp, error)

    def _remaining(self, copy: PartitionCopy) -> int:
        return 0 if copy.topic.failed else max(0, self._goals[copy] - copy.position)

    async def _describe(self, copies: Sequence[PartitionCopy]) -> None:
        logs = await describe_logs(self._source, {copy.tp: copy.last_epoch for copy in copies})
        for copy in copies:
            log = logs[copy.tp]
            if error := log if isinstance(log, FlyqError) else copy.observe(log):
                self.fail(copy, error)
            elif copy.kafka and copy in self._goals:  # Kafka may have truncated records that were not copied yet
                self._goals[copy] = min(self._goals[copy], copy.kafka.end)
        self._outdated.difference_update(copies)

    async def _step(self, copies: list[PartitionCopy]) -> None:
        async with AsyncExitStack() as memory:
            await self._append_all(await self._source.retrying(partial(self._read, copies, memory)))

    async def _read(self, copies: list[PartitionCopy], memory: AsyncExitStack) -> dict[PartitionCopy, Translation]:
        """Fetch once, from the leader of the first partition that is behind."""
        await self._describe([copy for copy in copies if copy in self._outdated and self._remaining(copy)])
        brokers = {copy: copy.kafka.leader.broker for copy in copies if copy.kafka and self._remaining(copy)}
        chosen = [copy for copy, broker in brokers.items() if broker == next(iter(brokers.values()))]
        try:
            fetched = await self._fetch(chosen, memory) if chosen else {}
            async with self._translating:
                translations = await asyncio.to_thread(self._translate, fetched)
            if fetched and not translations:
                raise NotAvailable(f"{chosen[0].tp}: Kafka returned no whole batch at offset {chosen[0].position}")
        except FlyqError:
            self._outdated.update(chosen)
            await memory.aclose()
            raise
        for copy, result in translations.items():
            if isinstance(result, FlyqError):
                self.fail(copy, result)
        return {copy: result for copy, result in translations.items() if isinstance(result, Translation)}

    async def _fetch(
        self, copies: list[PartitionCopy], memory: AsyncExitStack
    ) -> dict[PartitionCopy, FetchPartitionResult | FlyqError]:
        async def reserve(size: int) -> None:
            if size > CHUNK_BYTES:
                await memory.enter_async_context(self._large_response)
                release_freed_memory()

        leaders = {copy.tp: copy.kafka.leader for copy in copies if copy.kafka}
        fraction = self._fractions.get(copies[0], 1.0)
        try:
            results = await fetch(self._source, leaders, {copy.tp: copy.position for copy in copies}, reserve, fraction)
        except NotAvailable as error:
            if "empty" in error.details:  # Kafka cancels a read from tiered storage that takes too long
                self._fractions[copies[0]] = max(fraction / 4, _MIN_FRACTION)
            raise
        except FrameTooLarge:
            if len(copies) > 1:  # the batch may be another partition's
                return await self._fetch(copies[:1], memory)
            return {copies[0]: too_large(copies[0].position)}
        self._fractions[copies[0]] = min(fraction * 1.1, 1.0)
        fetched = {copy: results[copy.tp] for copy in copies if copy.tp in results}
        for copy, result in fetched.items():
            self._retry_server_error(copy, result)
        return fetched

    def _retry_server_error(self, copy: PartitionCopy, result: FetchPartitionResult | FlyqError) -> None:
        """Kafka has one code for a failed read from tiered storage and for lasting faults, so retry it a few times."""
        if not isinstance(result, FlyqError):
            del self._server_errors[copy]
        elif result.details.get("kafka_code") == Code.UNKNOWN_SERVER_ERROR:
            self._server_errors[copy] += 1
            if self._server_errors[copy] <= _SERVER_ERROR_RETRIES:
                raise NotAvailable(f"{copy.tp}: {result.message}")

    def _translate(
        self, fetched: dict[PartitionCopy, FetchPartitionResult | FlyqError]
    ) -> dict[PartitionCopy, Translation | FlyqError]:
        """Runs in a thread, because rewriting or checking batches can take seconds."""
        results: dict[PartitionCopy, Translation | FlyqError] = {}
        for copy, result in fetched.items():
            if isinstance(result, FlyqError):
                results[copy] = result
                continue
            translation, aborted = Translation(copy.end), result.aborted_transactions or ()
            data, result.records = result.records or b"", None
            try:
                translation.add_fetched(
                    data,
                    aborted,
                    self._clock.wall_ms(),
                    log_end=result.high_watermark,
                    check_records=self._check_records,
                )
                self.schema_ids.check_records(translation)
            except FlyqError as error:
                results[copy] = type(error)(error.message)  # the traceback would keep the records in memory
            else:
                if translation.chunks:
                    results[copy] = translation
        return results

    async def _append_all(self, translations: dict[PartitionCopy, Translation]) -> None:
        changed = [copy.record_origin(translation) for copy, translation in translations.items()]
        if any(changed):
            await self._state.save()
        await for_each(translations, lambda copy: self._append(copy, translations[copy].chunks))

    async def _append(self, copy: PartitionCopy, chunks: list[Chunk]) -> None:
        for chunk in chunks:
            try:
                await self._flyq.append(copy, chunk)
            except FlyqError as error:
                if error.retriable:
                    raise
                self.fail(copy, error)
            if copy.end != chunk.end:
                break
            self._report.copied_records += chunk.records
            self._report.copied_bytes += len(chunk.data)
        chunks.clear()


def fetch_sets(copies: Sequence[PartitionCopy]) -> list[list[PartitionCopy]]:
    """Divide partitions into sets that share fetches, so that concurrent sets use different brokers.

    A topic's partitions tend to have similar sizes, so they go to different sets.
    """
    by_broker: dict[int, list[PartitionCopy]] = {}
    for copy in copies:
        by_broker.setdefault(copy.kafka.leader.broker if copy.kafka else -1, []).append(copy)
    sets = []
    for led in by_broker.values():
        count = max(CONCURRENCY, -(-len(led) // _PARTITIONS_PER_FETCH))
        sets.append([led[first::count] for first in range(count)])
    return [together for row in zip_longest(*sets) for together in row if together]
