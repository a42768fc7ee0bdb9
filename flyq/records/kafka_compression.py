"""Compression of magic 2 bodies. Codecs are identified by FlyQ's numbers, as `BatchHeader.codec` returns them.

These bodies do not state their uncompressed size, so they are decompressed into a buffer that grows up to the limit.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator

from flyq.host.filesystem import Buffer
from flyq.model.errors import CorruptBatch
from flyq.model.limits import KIB, MAX_DECOMPRESSED_BYTES
from flyq.records.compression import NONE, Codec, codec_name, codec_number, load_codec

_LZ4, _SNAPPY = codec_number("lz4"), codec_number("snappy")
_GROWTH = 8
_BUFFER_FULL = "failed to write whole buffer"  # cramjam has one exception class for all errors

_XERIAL_MAGIC = b"\x82SNAPPY\x00"
_XERIAL_HEADER = _XERIAL_MAGIC + struct.pack(">ii", 1, 1)
_XERIAL_BLOCK = 32 * KIB
_MAX_XERIAL_BLOCKS = MAX_DECOMPRESSED_BYTES // KIB
_LENGTH = struct.Struct(">I")


def compress(number: int, body: Buffer, *, fast: bool = False) -> Buffer:
    """Compress in the form that all Kafka clients read: xerial snappy, and lz4 with independent blocks."""
    if number == NONE:
        return body
    codec = load_codec(number, fast)
    if number == _SNAPPY:
        view, pieces = memoryview(body), [_XERIAL_HEADER]
        for at in range(0, len(view), _XERIAL_BLOCK):
            block = codec.compress(view[at : at + _XERIAL_BLOCK])
            pieces += (_LENGTH.pack(len(block)), block)
        return b"".join(pieces)
    if number == _LZ4:
        from cramjam import lz4

        view, compressor = memoryview(body), lz4.Compressor(level=1, content_checksum=False, block_linked=False)
        for at in range(0, len(view), 256 * KIB):  # in steps, so that other threads get the GIL
            compressor.compress(bytes(view[at : at + 256 * KIB]))
        return bytes(compressor.finish())
    return bytes(codec.compress(body))


def decompress(number: int, stored: Buffer, limit: int = MAX_DECOMPRESSED_BYTES) -> Buffer:
    """Return the plain body. Raises `UnsupportedCodec`, and `CorruptBatch`, also if it exceeds `limit` bytes."""
    if number == NONE:
        return stored
    from cramjam import DecompressionError

    codec = load_codec(number)
    try:
        plain = _snappy(memoryview(stored), limit) if number == _SNAPPY else _frames(codec, stored, limit)
    except (DecompressionError, ValueError, OSError, OverflowError) as error:
        raise CorruptBatch(f"cannot decompress the {codec_name(number)} body: {error}") from None
    if plain is None:
        raise CorruptBatch(f"the {codec_name(number)} body decompresses to more than the limit of {limit} bytes")
    return plain


def _frames(codec: Codec, stored: Buffer, limit: int) -> Buffer | None:
    from cramjam import DecompressionError

    size = len(stored) + 4 * KIB
    while True:
        size = min(size * _GROWTH, limit)
        target = bytearray(size)
        try:
            del target[codec.into(stored, target) :]
            return target
        except DecompressionError as error:
            if _BUFFER_FULL not in str(error):
                raise
        if size == limit:
            return None
        del target


def _snappy(stored: memoryview, limit: int) -> Buffer | None:
    from cramjam import snappy

    size = sum(map(snappy.decompress_raw_len, _snappy_blocks(stored)))
    if size > limit:
        return None
    target, at = memoryview(bytearray(size)), 0
    for block in _snappy_blocks(stored):
        at += snappy.decompress_raw_into(block, target[at:])
    return target


def _snappy_blocks(stored: memoryview) -> Iterator[memoryview]:
    """librdkafka writes one raw block; other clients use xerial framing."""
    if stored[: len(_XERIAL_MAGIC)] != _XERIAL_MAGIC:
        yield stored
        return
    at = len(_XERIAL_HEADER)
    for _ in range(_MAX_XERIAL_BLOCKS + 1):
        if at == len(stored):
            return
        start = at + _LENGTH.size
        at = start + int.from_bytes(stored[at:start], "big")
        if not start < at <= len(stored):
            raise ValueError("a block is empty or truncated")
        yield stored[start:at]
    raise ValueError(f"it has more than {_MAX_XERIAL_BLOCKS} blocks")
