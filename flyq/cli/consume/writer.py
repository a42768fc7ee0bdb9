"""Writes the records of `flyq consume` and `flyq tail` to standard output."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from typing import TYPE_CHECKING

from flyq.cli.common.output import note
from flyq.cli.common.progress import Progress
from flyq.cli.consume.offsets_lines import RecordPrinter
from flyq.cli.consume.pipe_guard import PipeGuard
from flyq.client.records import ConsumerRecord
from flyq.model.errors import UndecodableRecord
from flyq.model.ids import TopicPartition

if TYPE_CHECKING:
    from flyq.client.api import Client

_BLOCK_RECORDS = 500


class RecordWriter:
    """Prints and counts up to `limit` records of `tps`. `commits` says whether a group commits them afterwards."""

    def __init__(
        self,
        client: Client,
        tps: Sequence[TopicPartition],
        printer: RecordPrinter,
        counter: Progress,
        limit: int | None = None,
        *,
        skip_corrupt: bool = False,
        commits: bool = False,
    ) -> None:
        self.remaining = limit
        self._client, self._printer, self._counter, self._skip_corrupt = client, printer, counter, skip_corrupt
        self._format_block = printer.block_formatter_for({tp.topic for tp in tps})
        self._output = PipeGuard(commits=commits)

    async def write(self, records: Sequence[ConsumerRecord]) -> None:
        """Print records. Raises `UndecodableRecord` after printing those before the failed one."""
        if self._format_block is None:
            await self._write_each(records)
            return
        if self.remaining is not None:
            records = records[: self.remaining]
        if self._printer.has_schemas(records, block := self._format_block(records)):
            await self._write_each(records)
            return
        size = sum([len(record.value or b"") for record in records]) if self._counter.is_shown else 0
        await self._print(block, len(records), size)

    async def write_all(self, records: AsyncIterator[ConsumerRecord]) -> None:
        """Print records in blocks, until the limit is reached."""
        block: list[ConsumerRecord] = []
        async for record in records:
            block.append(record)
            if len(block) in (_BLOCK_RECORDS, self.remaining):
                await self.write(block)
                block = []
            if self.remaining == 0:
                return
        await self.write(block)

    async def _write_each(self, records: Sequence[ConsumerRecord]) -> None:
        await self._printer.prepare(self._client, records)
        lines: list[bytes] = []
        size, failure, format_record = 0, None, self._printer.format_record
        for record in records:
            if len(lines) == self.remaining:
                break
            try:
                lines.append(format_record(record))
                size += len(record.value or b"")
            except UndecodableRecord as error:
                is_outage = error.retry_after is not None  # of a schema registry, for example: the record may be valid
                if is_outage or not self._skip_corrupt:
                    advice = "try again later" if is_outage else "use --skip-corrupt to skip it"
                    failure = UndecodableRecord(f"{error.message}; {advice}", error.details)
                    failure.record = record
                    break
                note(f"flyq: warning: {error.message}; skipping the record")
        await self._print(b"".join(lines), len(lines), size)
        if failure is not None:
            raise failure

    async def _print(self, data: bytes, count: int, size: int) -> None:
        await self._output.write(data)
        self._counter.add(count, size)
        if self.remaining is not None:
            self.remaining -= count
