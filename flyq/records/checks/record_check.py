"""Validates the records of produced batches, whose headers `flyq.records.checks.validation` has checked.

A malformed batch is refused. As in Kafka, a wrong maximum timestamp and wrong offset deltas are corrected instead,
because some clients send them. A correction keeps the sequence numbers, so a retried batch is still deduplicated.
"""

from __future__ import annotations

from collections.abc import Sequence
from concurrent.futures import Executor
from typing import TypeAlias

from flyq.host.filesystem import Buffer
from flyq.model.errors import CorruptBatch, InvalidBatch, KeyRequired, RecordTooLarge, UnsupportedCodec
from flyq.model.limits import KIB, MAX_BATCH_BYTES, SMALL_BODY_BYTES
from flyq.records.builder import LARGEST_TIMESTAMP
from flyq.records.decoding import bounded, budget
from flyq.records.decoding.slices import slice_body
from flyq.records.formats import compression, kafka_body
from flyq.records.formats.scan import Scan
from flyq.records.header import HEADER_SIZE, MAGIC, BatchHeader, parse_header, seal
from flyq.records.reader import check_decodable, undecodable_error

Batches: TypeAlias = list[tuple[int, BatchHeader]]

INLINE_BYTES = 256 * KIB
"""Uncompressed bytes that one request may decompress or scan in Python on the event loop: a few milliseconds' work."""
MAX_REPORTED_RECORDS = 10_000
"""Most record positions listed in one error. By default, librdkafka's batches have at most this many records."""

MIN_COST_BYTES = 2 * KIB  # each decompression has a fixed cost
_LZ4 = compression.codec_number("lz4")
_LZ4_FLAGS_AT, _LZ4_INDEPENDENT_BLOCKS = HEADER_SIZE + 4, 0x20
_LINKED_BLOCKS_MESSAGE = "Kafka's Java client cannot read lz4 frames with linked blocks"


class RecordCheck:
    """Validates and corrects the records of one partition's batches, of any size.

    Args:
        data: The batches, whose maximum timestamps may be corrected in place.
        batches: The position in `data` and the header of each batch, as returned by `check_produced`.
        keyed: Whether every record needs a key (S8).
        now_ms: The current time. It becomes the maximum timestamp of a batch without timestamps, which retention would
            otherwise delete at once.
        max_batch_bytes: The size limit of a rewritten batch.
    """

    def __init__(
        self, data: memoryview, batches: Batches, *, keyed: bool, now_ms: int, max_batch_bytes: int = MAX_BATCH_BYTES
    ) -> None:
        self._data, self._batches = data, batches
        self._keyed, self._now_ms, self._max_batch_bytes = keyed, now_ms, max_batch_bytes
        self._parts: list[memoryview | bytearray] = []

    async def run(self, executor: Executor | None) -> tuple[memoryview, Batches]:
        """Call `step` in `executor` until all batches are checked, within the memory budget for decompression."""
        while (checked := await budget.run(executor, self.step, produce=True)) is None:
            pass
        return checked

    def step(self) -> tuple[memoryview, Batches] | None:
        """Check the next batches, about `SMALL_BODY_BYTES` at a time, so that other requests get the worker in between.

        Returns:
            The bytes and headers to append, or None if batches remain.

        Raises:
            CorruptBatch: A body is malformed.
            InvalidBatch: A timestamp is too large.
            KeyRequired: A batch has records without a key. `details["records"]` lists their positions, where 0 is the
                first record of the first batch in `data`.
            RecordTooLarge: A rewritten batch exceeds the limit.
        """
        parts, remaining_bytes = self._parts, SMALL_BODY_BYTES
        while len(parts) < len(self._batches):
            if remaining_bytes <= 0:
                return None
            position, header = self._batches[len(parts)]
            batch = self._data[position : position + header.size]
            try:
                with bounded.open_body(batch, header) as body:
                    remaining_bytes -= max(len(body), MIN_COST_BYTES)
                    parts.append(self._check_batch(batch, header, body))
            except CorruptBatch as error:
                # The traceback's stack frames would keep the decompressed body in memory.
                budget.release_frames(error)
                raise undecodable_error(header, error) from None
        checked, position = [], 0
        for part in parts:
            checked.append((position, parse_header(part)))
            position += len(part)
        in_place = all(isinstance(part, memoryview) for part in parts)
        return self._data if in_place else memoryview(bytearray().join(parts)), checked

    def _check_batch(self, batch: memoryview, header: BatchHeader, body: Buffer) -> memoryview | bytearray:
        """Return `batch`, or a rewritten copy."""
        if has_linked_blocks(batch, header):
            raise CorruptBatch(_LINKED_BLOCKS_MESSAGE)
        magic, count, limit = header.magic, header.record_count, self._max_batch_bytes
        scan = Scan(body, magic, count, self._keyed)
        if scan.keyless:
            first = sum(earlier.record_count for _, earlier in self._batches[: len(self._parts)])
            raise _key_required(scan.keyless, header, first)
        largest = header.base_timestamp + scan.largest_timestamp_delta
        if largest > LARGEST_TIMESTAMP:
            raise InvalidBatch(f"invalid timestamps: base {header.base_timestamp}, maximum {largest}")
        if largest < 0:
            largest = self._now_ms
        if scan.is_sequential:  # the offset deltas are 0, 1, 2, ... and need no correction
            if largest != header.max_timestamp:
                set_max_timestamp(batch, header, largest)
            return batch
        pieces = kafka_body.renumber_records(body, count)
        rewritten = bounded.build_batch(header._replace(max_timestamp=largest), pieces, header.codec, limit)
        if rewritten is None:
            raise RecordTooLarge(
                f"with corrected offset deltas, a batch exceeds the topic's max.message.bytes={limit}", {"limit": limit}
            )
        return rewritten


def check_stored(batch: Buffer, header: BatchHeader) -> None:
    """Check that every client can decode a stored batch. Raises `CorruptBatch` and `UnsupportedCodec`."""
    if not header.record_count:
        return
    try:
        check_decodable(header)
        with bounded.open_body(batch, header) as body, slice_body(header, body):  # slicing validates every record
            if header.magic != MAGIC:
                if has_linked_blocks(batch, header):
                    raise CorruptBatch(_LINKED_BLOCKS_MESSAGE)
                Scan(body, header.magic, header.record_count, False)  # a produced batch has stricter rules
    except (CorruptBatch, UnsupportedCodec) as error:
        raise undecodable_error(header, error) from None


def lacks_max_timestamp(header: BatchHeader) -> bool:
    """Return whether the header alone shows that the maximum timestamp is wrong."""
    return header.max_timestamp < max(header.base_timestamp, 0)


def has_linked_blocks(batch: Buffer, header: BatchHeader) -> bool:
    """Return whether a Kafka batch is an lz4 frame whose blocks depend on each other."""
    if header.magic == MAGIC or header.codec != _LZ4 or len(batch) <= _LZ4_FLAGS_AT:
        return False
    return not batch[_LZ4_FLAGS_AT] & _LZ4_INDEPENDENT_BLOCKS


def set_max_timestamp(batch: memoryview, header: BatchHeader, timestamp: int) -> BatchHeader:
    """Correct a batch in place, and return its new header."""
    seal(batch, header._replace(max_timestamp=timestamp), header.codec)
    return parse_header(batch)


def _key_required(keyless: Sequence[int], header: BatchHeader, first: int) -> KeyRequired:
    others = f", nor do {len(keyless) - 1} more" if len(keyless) > 1 else ""
    # Report fewer positions for a smaller batch, so that a small batch cannot cause a large response.
    positions = [first + number for number in keyless[: min(MAX_REPORTED_RECORDS, header.size // 8)]]
    return KeyRequired(
        f"record {keyless[0]} of a batch has no key{others}; compacted topics require keys", {"records": positions}
    )
