"""Appends the records of one partition from a backup, starting at the log end."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from concurrent.futures import Executor

from flyq.backup.directory import BackupDirectory, Chunk, FileExpired, hole_chunks, leading_batches
from flyq.backup.restoring.cut import PartitionCut
from flyq.backup.restoring.plan import RestorePlan, TopicPlan
from flyq.client.bulk.remote import Remote
from flyq.model.errors import CorruptState
from flyq.model.messages.backup import RestoreRecordsRequest
from flyq.protocol import apis
from flyq.records.builder import hole_batch
from flyq.records.header import parse_header

_Sized = tuple[Chunk, int]
"""A chunk, and its size in the backup."""


class PartitionRestore:
    """Restores partition `number` of a closed topic. `workers` read the files."""

    def __init__(
        self,
        remote: Remote,
        directory: BackupDirectory,
        workers: Executor,
        plan: RestorePlan,
        topic: TopicPlan,
        number: int,
    ) -> None:
        self._remote, self._directory, self._workers = remote, directory, workers
        self._plan, self._topic, self._number = plan, topic, number
        self._partition = topic.partitions[number]
        self._expired: set[tuple[int, int]] = set()
        """The first and the next offset of each range that a remote store has lost to retention during this run."""

    @property
    def warnings(self) -> list[str]:
        """Name the offsets that this run has left unused, because their objects expired."""
        ranges: list[tuple[int, int]] = []
        for base, end in sorted(self._expired):
            if ranges and base <= ranges[-1][1]:
                base = ranges.pop()[0]
            ranges.append((base, end))
        return [
            f"{self._topic.new.name}-{self._number} lacks offsets {base} to {end - 1}, which expired in the store "
            "during the restore"
            for base, end in ranges
        ]

    async def run(self, topic_id: int, on_progress: Callable[[int], None]) -> None:
        """Append what the log lacks. A standby run stops before undecided transactions. Raises `FlyqError`."""
        partition, standby = self._partition, self._plan.standby
        request = RestoreRecordsRequest(topic_id, self._number, partition.start_offset, standby=standby)

        async def send(*data: memoryview) -> int:
            response, _ = await self._remote.call_leader(self._topic.new.name, apis.RESTORE_RECORDS, request, data)
            return response.next_offset

        offset = await send()  # a request without records returns the offset at which to continue
        on_progress(sum(file.size for file in self._topic.missing_files(self._number) if file.next_offset <= offset))
        cut, stop = None, partition.end_offset
        if partition.transactional and offset < stop:
            cut, first_kept = await self._scan(offset)
            if standby:
                stop = min(stop, max(cut.first_undecided, first_kept))
                request.log_start_offset = min(partition.start_offset, stop)
        while offset < stop:
            chunks = _resolved(self._chunks(offset), cut, stop)
            item = await self._next(chunks)
            if item is None or parse_header(item[0].data).base_offset != offset:
                raise self._mismatch()
            while item is not None:
                chunk, size = item
                offset, following = await asyncio.gather(send(chunk.data), self._next(chunks))
                on_progress(size)
                item = following if offset == chunk.next_offset else None
        if offset == stop and (gap := self._plan.offset_gap):
            # With an old timestamp, retention could delete the gap before the consumers have passed it.
            offset = await send(memoryview(hole_batch(stop, stop + gap - 1, 0, self._plan.now_ms)))
        # Another standby run may have followed a later backup.
        if offset != stop + self._plan.offset_gap and not standby:
            raise self._mismatch(f", unless an earlier run had --offset-gap {offset - stop}; then pass that again")

    def _mismatch(self, exception: str = "") -> CorruptState:
        partition = f"{self._topic.new.name}-{self._number}"
        return CorruptState(f"{partition} does not match the backup; delete the topic{exception}")

    async def _next(self, chunks: Iterator[_Sized]) -> _Sized | None:
        return await asyncio.wrap_future(self._workers.submit(lambda: next(chunks, None)))

    async def _scan(self, offset: int) -> tuple[PartitionCut, int]:
        """Return the transactions' outcomes, and the offset of the first batch that reaches the log start.

        This needs its own pass, because a marker follows its records. Batches before `offset` do not matter.
        """
        cut, chunks, first_kept = PartitionCut(self._plan.cut), self._chunks(offset), offset

        def scan_chunk() -> Chunk | None:
            if (chunk := next(chunks, None)) is not None:
                cut.scan(chunk.data)
            return chunk

        while chunk := await asyncio.wrap_future(self._workers.submit(scan_chunk)):
            if parse_header(chunk.data).base_offset < self._partition.start_offset:
                first_kept = _below(chunk, self._partition.start_offset).next_offset
        return cut, first_kept

    def _chunks(self, offset: int) -> Iterator[Chunk]:
        """Yield the batches from `offset` on. Holes fill the offsets before the first file, and of expired files."""
        partition = self._partition
        first = partition.files[0].base_offset if partition.files else partition.start_offset
        yield from hole_chunks(offset, first)
        offset = max(offset, first)
        while True:
            try:
                for chunk in self._directory.read_files(partition.files_after(offset)):
                    if chunk.next_offset > offset:
                        yield chunk._replace(data=chunk.data[len(_below(chunk, offset).data) :])
                        offset = chunk.next_offset
                return
            except FileExpired:
                end = partition.files_after(offset)[0].next_offset
                self._expired.add((offset, end))
            except CorruptState as error:
                if self._plan.from_store:
                    raise CorruptState(error.message + _restart_advice(self._plan)) from None
                raise
            yield from hole_chunks(offset, end)
            offset = end


def _restart_advice(plan: RestorePlan) -> str:
    """A run with other objects cannot continue the topics (U17). With `--replace`, it replaces them."""
    first = "" if plan.replace else "delete the incomplete topics and "
    return f". To restore the other records, {first}restore again, with --skip-object NAME if the object still exists"


def _below(chunk: Chunk, offset: int) -> Chunk:
    """Return the batches of `chunk` that end by `offset`."""
    if chunk.next_offset <= offset:
        return chunk
    return leading_batches(chunk.data, parse_header(chunk.data).base_offset, below=offset)


def _resolved(chunks: Iterator[Chunk], cut: PartitionCut | None, stop: int) -> Iterator[_Sized]:
    """Yield the chunks below `stop`, without their uncommitted transactions."""
    for whole in chunks:
        chunk = _below(whole, stop)
        if not chunk.data:
            return
        yield chunk if cut is None else chunk._replace(data=memoryview(cut.resolve(chunk.data))), len(chunk.data)
