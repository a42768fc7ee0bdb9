"""Decompresses and compresses batch bodies within the broker's memory budget.

A batch whose magic byte is `MAGIC` has FlyQ's native format; any other batch has Kafka's. A body's
"plain size" is its uncompressed size.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager

from flyq.host.allocator import release_freed_memory, scratch_memory
from flyq.host.filesystem import Buffer
from flyq.model.errors import CorruptBatch
from flyq.model.limits import MAX_BATCH_BYTES, MAX_DECOMPRESSED_BYTES, MEDIUM_BODY_BYTES, SMALL_BODY_BYTES
from flyq.records.decoding import budget
from flyq.records.formats import compression, kafka_compression
from flyq.records.header import HEADER_SIZE, MAGIC, BatchHeader, seal


def small_body(batch: Buffer, header: BatchHeader, limit: int = SMALL_BODY_BYTES) -> Buffer | None:
    """Return the uncompressed body of a batch, or None if it decompresses to more than `limit` bytes.

    Never waits for the memory budget. The caller has verified the batch with `check_batch`. Raises `CorruptBatch` and
    `UnsupportedCodec`.
    """
    stored, codec = memoryview(batch)[HEADER_SIZE : header.size], header.codec
    if codec == compression.NONE:
        return stored
    if header.magic != MAGIC:
        return kafka_compression.decompress_up_to(codec, stored, limit)
    return compression.decompress(codec, stored) if compression.plain_size(codec, stored) <= limit else None


@contextmanager
def open_body(batch: Buffer, header: BatchHeader) -> Iterator[Buffer]:
    """Provide the uncompressed body of a batch, waiting for the memory budget if necessary; see `budget.hold`.

    The caller has verified the batch with `check_batch`. The body and all views of it are invalid after the `with`
    block. Do not copy a body larger than `MEDIUM_BODY_BYTES`: the budget has no room for the copy. Raises
    `UnsupportedCodec`, or `CorruptBatch` if the body is invalid or exceeds `MAX_DECOMPRESSED_BYTES`.
    """
    if (body := small_body(batch, header)) is not None:
        yield body
        return
    stored, codec = memoryview(batch)[HEADER_SIZE : header.size], header.codec
    module = compression if header.magic == MAGIC else kafka_compression
    min_size = (
        compression.plain_size(codec, stored)
        if header.magic == MAGIC
        else kafka_compression.min_plain_size(codec, stored)
    )
    for lock, limit in ((budget.MEDIUM, MEDIUM_BODY_BYTES), (budget.LARGE, MAX_DECOMPRESSED_BYTES)):
        if min_size <= limit:
            with budget.hold(lock), scratch_memory(limit) as target:
                # Before decompressing a body that is very large or of unknown size, return unused heap to the OS.
                if lock is budget.LARGE and not 0 < min_size <= 4 * MEDIUM_BODY_BYTES:
                    release_freed_memory()
                if (size := module.decompress_into(codec, stored, target)) is not None:
                    yield target[:size]
                    return
    raise CorruptBatch(kafka_compression.too_large_message(codec, MAX_DECOMPRESSED_BYTES))


def build_batch(
    header: BatchHeader, pieces: Iterable[Buffer], codec: int, limit: int = MAX_BATCH_BYTES, *, fast: bool = False
) -> bytearray | None:
    """Build a batch from the pieces of an uncompressed body, without joining them.

    Returns None as soon as the batch exceeds `limit` or the body exceeds `MAX_DECOMPRESSED_BYTES`. `fast` selects the
    lowest compression level.
    """
    size = 0

    def counted() -> Iterator[Buffer]:
        nonlocal size
        for piece in pieces:
            size += len(piece)
            yield piece

    native = header.magic == MAGIC
    batch = bytearray(HEADER_SIZE)
    for block in (compression if native else kafka_compression).compress_stream(codec, counted(), fast=fast):
        batch += block
        if len(batch) > limit or size > MAX_DECOMPRESSED_BYTES:
            return None
    if native:
        batch[HEADER_SIZE:HEADER_SIZE] = compression.stream_prefix(codec, size)
    if len(batch) > limit:
        return None
    seal(batch, header, codec)
    return batch
