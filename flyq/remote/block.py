"""Selects batches from a verified block, as a local log would from a segment. No I/O."""

from __future__ import annotations

from typing import NamedTuple

from flyq.host.filesystem import Buffer
from flyq.model.limits import MAX_READ_BATCHES
from flyq.records.batch_scan import scan_run
from flyq.records.header import iter_headers
from flyq.records.isolation.visibility import IsAborted
from flyq.records.object_format import BlockEntry
from flyq.records.verified_runs import list_headers
from flyq.storage.segment.timestamps import first_in_batch


class Block(NamedTuple):
    """The batches of a block, with its entry in the index."""

    entry: BlockEntry
    data: memoryview

    @property
    def is_aborted(self) -> IsAborted:
        """See `StoredRead`."""
        return self.entry.is_aborted if self.entry.has_transactions else None

    def position_of(self, offset: int) -> int:
        """Return the position of the batch that contains `offset`."""
        return scan_run(self.data, limit=offset).size

    def read(self, position: int, max_bytes: int, end: int) -> tuple[Buffer, int]:
        """Return about `max_bytes` of the batches from `position` that lie below `end`, and the offset after them."""
        rest = self.data[position:]
        run = scan_run(rest[:max_bytes], limit=end, max_batches=MAX_READ_BATCHES)
        if not run.size:
            run = scan_run(rest, limit=end, max_batches=1)
        # A view of a small part would keep the whole block in memory while a slow client receives it.
        batches = rest[: run.size]
        return batches if 2 * run.size >= len(self.data) else memoryview(bytes(batches)), run.next_offset

    def read_backwards(self, start: int, before: int, max_bytes: int, end: int) -> list[Buffer]:
        """Like `Log.read_backwards`, for a log that begins at `start`."""
        found: list[Buffer] = []
        for position, header in reversed(list_headers(self.data)):
            if header.base_offset >= before or header.next_offset > end:
                continue
            max_bytes -= header.size
            if header.next_offset <= start or (found and max_bytes < 0) or len(found) == MAX_READ_BATCHES:
                break
            found.append(bytes(self.data[position : position + header.size]))
        return found[::-1]

    def first_since(self, timestamp_ms: int, start: int, end: int, committed: bool) -> tuple[int, int] | None:
        """Like `Log.offset_for_timestamp`, within the offsets [start, end). It decodes records, so use a worker."""
        for position, header in iter_headers(self.data, self.position_of(start)):
            if header.max_timestamp >= timestamp_ms and not (committed and self.entry.is_aborted(header)):
                batch = self.data[position : position + header.size]
                if (found := first_in_batch(batch, header, timestamp_ms, start, end)) is not None:
                    return found
        return None
