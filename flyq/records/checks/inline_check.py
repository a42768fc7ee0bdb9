"""Validates the records of small produced batches on the event loop. `record_check` has the rules.

Release builds compile this module with mypyc; see CONTRIBUTING.md for the rules.
"""

from __future__ import annotations

from typing import Final

from flyq.host import accelerator
from flyq.host.filesystem import Buffer
from flyq.model.errors import FlyqError
from flyq.records.builder import LARGEST_TIMESTAMP
from flyq.records.checks.record_check import INLINE_BYTES, MIN_COST_BYTES, Batches, has_linked_blocks, set_max_timestamp
from flyq.records.decoding import bounded
from flyq.records.formats.scan import Scan
from flyq.records.header import CODEC_MASK, HEADER_SIZE, PREFIX_SIZE, BatchHeader

_RECORD_COST_BYTES: Final = accelerator.estimate(compiled=0, interpreted=128)
"""What scanning a record costs. At 0, an uncompressed batch costs about as much as its CRC, and is not counted."""
_TYPICAL_COMPRESSION_RATIO: Final = 4


class InlineCheck:
    """Validates the batches of one request on the event loop, as long as that is cheaper than using a worker."""

    __slots__ = ("_remaining_bytes",)

    def __init__(self) -> None:
        self._remaining_bytes = INLINE_BYTES

    def accepts(self, data: memoryview, batches: Batches, keyed: bool) -> bool:
        """Return True if all records are valid, after correcting maximum timestamps in `data` and `batches`.

        False means that the records are invalid or too expensive to check here. The caller must then use `RecordCheck`.
        `keyed` is whether every record needs a key.
        """
        for number, (position, header) in enumerate(batches):
            end = position + header.batch_length + PREFIX_SIZE
            try:
                if header.attributes & CODEC_MASK or _RECORD_COST_BYTES:
                    body = self._affordable_body(data[position:end], header)
                else:
                    body = data[position + HEADER_SIZE : end]
                if body is None:
                    return False
                scan = Scan(body, header.magic, header.record_count, keyed)
            except FlyqError:
                return False
            largest = header.base_timestamp + scan.largest_timestamp_delta
            if not scan.is_sequential or scan.keyless or not 0 <= largest <= LARGEST_TIMESTAMP:
                return False
            if largest != header.max_timestamp:
                batches[number] = position, set_max_timestamp(data[position:end], header, largest)
        return True

    def _affordable_body(self, batch: memoryview, header: BatchHeader) -> Buffer | None:
        codec, limit = header.codec, self._remaining_bytes
        cost = max(MIN_COST_BYTES if codec else 0, _RECORD_COST_BYTES * header.record_count)
        if max(cost, len(batch) * (_TYPICAL_COMPRESSION_RATIO if codec else 1)) > limit or has_linked_blocks(
            batch, header
        ):
            return None
        # The allowance stays at 0 if reading the body fails, because the attempt may have done all the allowed work.
        self._remaining_bytes = 0
        body = bounded.small_body(batch, header, limit)
        if body is not None:
            self._remaining_bytes = limit - max(len(body), cost)
        return body
