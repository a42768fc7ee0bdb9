"""Compression of the bodies of Kafka record batches (magic 2).

`number` is FlyQ's number for the codec, as `BatchHeader.codec` returns it. `fast` selects a lower compression level.

A Kafka batch does not state its uncompressed size, so its body is decompressed into a buffer that grows up to `limit`.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator

from flyq.host.filesystem import Buffer
from flyq.model.errors import CorruptBatch
from flyq.model.limits import KIB, MAX_DECOMPRESSED_BYTES
from flyq.records.formats import compression
from flyq.records.formats.compression import NONE, codec_name, codec_number, load_codec

_LZ4, _SNAPPY, _ZSTD = map(codec_number, ("lz4", "snappy", "zstd"))
_ZSTD_MAGIC = b"\x28\xb5\x2f\xfd"
_GROWTH = 8
_BUFFER_FULL = "failed to write whole buffer"  # matched by text: cramjam has one exception class for all errors

_XERIAL_MAGIC = b"\x82SNAPPY\x00"
_XERIAL_HEADER = _XERIAL_MAGIC + struct.pack(">ii", 1, 1)
_XERIAL_BLOCK = 32 * KIB
_MAX_XERIAL_BLOCKS = MAX_DECOMPRESSED_BYTES // KIB
_LENGTH = struct.Struct(">I")

_LZ4_HEADER = b"\x04\x22\x4d\x18\x60\x40\x82"
"""The magic number, independent blocks without checksums, a block size of 64 KiB, and the checksum of these."""
_LZ4_BLOCK = 64 * KIB
_LZ4_LENGTH = struct.Struct("<I")
_LZ4_UNCOMPRESSED = 1 << 31


def compress(number: int, body: Buffer, *, fast: bool = False) -> Buffer:
    """Compress in the form that all Kafka clients read: xerial snappy, and lz4 with independent blocks."""
    if number == NONE:
        return body
    if number in (_SNAPPY, _LZ4):
        return b"".join(compress_stream(number, [body], fast=fast))
    return bytes(load_codec(number, fast).compress(body))


def compress_stream(number: int, pieces: Iterable[Buffer], *, fast: bool = False) -> Iterator[Buffer]:
    """Like `compress`, but take the body in pieces and yield the output incrementally."""
    if number == _LZ4:
        yield from _lz4_frame(pieces)
        return
    if number != _SNAPPY:
        yield from compression.compress_stream(number, pieces, fast=fast)
        return
    yield _XERIAL_HEADER
    for plain in compression.blocks(pieces, _XERIAL_BLOCK):
        block = load_codec(number).compress(plain)
        yield _LENGTH.pack(len(block)) + bytes(block)


def _lz4_frame(pieces: Iterable[Buffer]) -> Iterator[Buffer]:
    """cramjam's own frames always have block checksums, which Kafka never writes and kafka-go rejects."""
    from cramjam import lz4

    yield _LZ4_HEADER
    for plain in compression.blocks(pieces, _LZ4_BLOCK):
        block = bytes(lz4.compress_block(plain, store_size=False))
        if len(block) < len(plain):
            yield _LZ4_LENGTH.pack(len(block)) + block
        else:
            yield _LZ4_LENGTH.pack(len(plain) | _LZ4_UNCOMPRESSED) + plain
    yield _LZ4_LENGTH.pack(0)


def decompress(number: int, stored: Buffer, limit: int = MAX_DECOMPRESSED_BYTES) -> Buffer:
    """Return the uncompressed body. Raises `UnsupportedCodec`, or `CorruptBatch` if it is invalid or above `limit`."""
    plain = stored if number == NONE else decompress_up_to(number, stored, limit)
    if plain is None:
        raise CorruptBatch(too_large_message(number, limit))
    return plain


def too_large_message(number: int, limit: int) -> str:
    """Return the error message for a body above `limit`."""
    return f"the {codec_name(number)} body decompresses to more than the limit of {limit} bytes"


def decompress_up_to(number: int, stored: Buffer, limit: int) -> Buffer | None:
    """Like `decompress` for a compressed body, but return None if it exceeds `limit` bytes."""
    min_size = min_plain_size(number, stored)
    if min_size > limit:
        return None
    size = min_size or (len(stored) + 4 * KIB) * _GROWTH
    while True:
        target = bytearray(min(size, limit))
        if (written := decompress_into(number, stored, target)) is not None:
            del target[written:]
            return target
        if size >= limit:
            return None
        size *= _GROWTH
        del target


def decompress_into(number: int, stored: Buffer, target: bytearray | memoryview) -> int | None:
    """Decompress into `target`. Returns the size, or None if the body does not fit. Raises as `decompress`."""
    from cramjam import DecompressionError

    codec = load_codec(number)
    try:
        if number != _SNAPPY:
            return codec.decompress_into(stored, target)
        if min_plain_size(number, stored) > len(target):
            return None
        position = 0
        for block in _snappy_blocks(memoryview(stored)):
            position += codec.decompress_into(block, memoryview(target)[position:])
        return position
    except (DecompressionError, ValueError, OSError, OverflowError) as error:
        if _BUFFER_FULL in str(error):
            return None
        raise _corrupt(number, error) from None


def min_plain_size(number: int, stored: Buffer) -> int:
    """Return a lower bound for a valid body's uncompressed size, without decompressing it. Raises `CorruptBatch`."""
    if number == _SNAPPY:
        from cramjam import DecompressionError, snappy

        try:
            return sum(map(snappy.decompress_raw_len, _snappy_blocks(memoryview(stored))))
        except (DecompressionError, ValueError, OSError, OverflowError) as error:
            raise _corrupt(number, error) from None
    if number != _ZSTD or len(stored) < 5 or stored[:4] != _ZSTD_MAGIC:
        return 0
    # The optional content size of the first frame (RFC 8878, section 3.1.1.1).
    descriptor = stored[4]
    single_segment = descriptor >> 5 & 1
    width = (single_segment, 2, 4, 8)[descriptor >> 6]
    position = 6 - single_segment + (0, 1, 2, 4)[descriptor & 3]
    return int.from_bytes(stored[position : position + width], "little") + (256 if width == 2 else 0)


def _corrupt(number: int, error: Exception) -> CorruptBatch:
    return CorruptBatch(f"cannot decompress the {codec_name(number)} body: {error}")


def _snappy_blocks(stored: memoryview) -> Iterator[memoryview]:
    """Yield the raw snappy blocks of a body. librdkafka writes one raw block; other clients use xerial framing."""
    if stored[: len(_XERIAL_MAGIC)] != _XERIAL_MAGIC:
        yield stored
        return
    position = len(_XERIAL_HEADER)
    for _ in range(_MAX_XERIAL_BLOCKS + 1):
        if position == len(stored):
            return
        start = position + _LENGTH.size
        position = start + int.from_bytes(stored[position:start], "big")
        if not start < position <= len(stored):
            raise ValueError("a block is empty or truncated")
        yield stored[start:position]
    raise ValueError(f"it has more than {_MAX_XERIAL_BLOCKS} blocks")
