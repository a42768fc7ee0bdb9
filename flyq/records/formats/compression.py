"""Compression codecs for batch bodies: gzip, zstd and lz4 frames, and raw snappy.

A compressed body starts with its uncompressed size (big-endian u32), which is checked before memory is allocated.
Decompressing to more than that size fails.
"""

from __future__ import annotations

import functools
import struct
import sys
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple

from flyq.host.filesystem import Buffer
from flyq.model.errors import CorruptBatch, UnsupportedCodec
from flyq.model.limits import KIB, MAX_DECOMPRESSED_BYTES
from flyq.model.nearest import did_you_mean

_SIZE = struct.Struct(">I")
_STREAM_BLOCK_BYTES = 256 * KIB
"""The input size for one call of a streaming compressor. Small, because the call holds the GIL."""
_IS_FREE_THREADED_BUILD = "t" in getattr(sys, "abiflags", "")


class Codec(NamedTuple):
    """A codec's functions. `decompress_into(source, target)` returns the bytes written, or raises on overflow."""

    compress: Callable[[Buffer], Any]
    decompress_into: Callable[[Buffer, bytearray | memoryview], int]


_BY_NAME = {"none": 0, "gzip": 1, "zstd": 2, "lz4": 3, "snappy": 4}

NONE = 0
CODEC_NAMES = tuple(sorted(_BY_NAME))


def codec_number(name: str) -> int:
    """Return a codec's number. Raises `UnsupportedCodec`, suggesting the closest name."""
    try:
        return _BY_NAME[name]
    except KeyError:
        raise UnsupportedCodec(f"unknown compression codec {name!r}{did_you_mean(name, _BY_NAME)}") from None


def codec_name(number: int) -> str:
    """Return a codec's name, or `unknown-N` for an unknown number."""
    return next((name for name, known in _BY_NAME.items() if known == number), f"unknown-{number}")


def is_known(number: int) -> bool:
    """Return whether this version supports the codec."""
    return number in _BY_NAME.values()


def compress(number: int, body: Buffer, *, fast: bool = False) -> bytes:
    """Compress a body and prefix its uncompressed size. `fast` selects the lowest compression level."""
    if number == NONE:
        return bytes(body)
    return _SIZE.pack(len(body)) + bytes(load_codec(number, fast).compress(body))


def compress_stream(number: int, pieces: Iterable[Buffer], *, fast: bool = False) -> Iterator[Buffer]:
    """Compress a body one block at a time. The caller must put the result of `stream_prefix` before the output."""
    from cramjam import gzip, lz4, zstd

    if number == NONE:
        yield from blocks(pieces)
        return
    codec, name = load_codec(number, fast), codec_name(number)
    if name == "snappy":
        # A raw snappy block is a varint length, then elements that refer only backwards. Without their lengths, blocks
        # can therefore be concatenated.
        for block in blocks(pieces):
            yield bytes(codec.compress(block))[len(_varint(len(block))) :]
        return
    compressor: Any
    if name == "lz4":
        compressor = lz4.Compressor(level=1, content_checksum=False, block_linked=False)
    else:
        compressor = gzip.Compressor(level=1 if fast else 6) if name == "gzip" else zstd.Compressor(1 if fast else 3)
    for block in blocks(pieces):
        compressor.compress(block)
        yield bytes(compressor.flush())
    yield bytes(compressor.finish())


def stream_prefix(number: int, size: int) -> bytes:
    """Return the size prefix that must precede the output of `compress_stream` for a body of `size` bytes."""
    if number == NONE:
        return b""
    return _SIZE.pack(size) + (_varint(size) if codec_name(number) == "snappy" else b"")


def blocks(pieces: Iterable[Buffer], size: int = _STREAM_BLOCK_BYTES) -> Iterator[bytes]:
    """Regroup pieces into blocks of `size` bytes; the last may be shorter."""
    pending = bytearray()
    for piece in pieces:
        view = memoryview(piece)
        while len(view) >= (room := size - len(pending)):
            yield b"".join((pending, view[:room]))
            pending, view = bytearray(), view[room:]
        pending += view
    if pending:
        yield bytes(pending)


def _varint(value: int) -> bytes:
    return value.to_bytes() if value < 0x80 else (value & 0x7F | 0x80).to_bytes() + _varint(value >> 7)


def plain_size(number: int, stored: Buffer) -> int:
    """Return the uncompressed size that a body declares. Raises `CorruptBatch` above `MAX_DECOMPRESSED_BYTES`."""
    if number == NONE:
        return len(stored)
    if len(stored) < _SIZE.size:
        raise CorruptBatch("the compressed body is too short to contain its size prefix")
    size = int(_SIZE.unpack_from(stored)[0])
    if size > MAX_DECOMPRESSED_BYTES:
        raise CorruptBatch(f"the batch body would decompress to {size} bytes; the limit is {MAX_DECOMPRESSED_BYTES}")
    return size


def decompress(number: int, stored: Buffer) -> Buffer:
    """Return the uncompressed body. Raises `CorruptBatch`, `UnsupportedCodec`."""
    if number == NONE:
        return stored
    load_codec(number)
    target = bytearray(plain_size(number, stored))
    decompress_into(number, stored, target)
    return target


def decompress_into(number: int, stored: Buffer, target: bytearray | memoryview) -> int:
    """Decompress into a buffer of at least `plain_size` bytes, and return that size. Raises as `decompress`."""
    from cramjam import DecompressionError

    codec = load_codec(number)
    size = plain_size(number, stored)
    try:
        written = codec.decompress_into(memoryview(stored)[_SIZE.size :], memoryview(target)[:size])
    except (DecompressionError, ValueError, OSError, OverflowError) as error:
        raise CorruptBatch(f"cannot decompress the {codec_name(number)} body: {error}") from None
    if written != size:
        raise CorruptBatch(f"the {codec_name(number)} body decompresses to {written} bytes, but declares {size}")
    return size


@functools.cache
def load_codec(number: int, fast: bool = False) -> Codec:
    """Return a codec's functions. Raises `UnsupportedCodec`."""
    from cramjam import gzip, lz4, snappy, zstd  # imported late to save 1.4 MiB in brokers that never decompress

    codecs = {
        "gzip": Codec(lambda data: gzip.compress(data, level=1 if fast else 6), gzip.decompress_into),
        "zstd": Codec(lambda data: zstd.compress(data, level=1 if fast else 3), zstd.decompress_into),
        # cramjam's default lz4 level is high compression: 122 MB/s on 16 KiB inputs, against 583 MB/s at level 1.
        "lz4": Codec(lambda data: lz4.compress(data, level=1), lz4.decompress_into),
        "snappy": Codec(snappy.compress_raw, snappy.decompress_raw_into),
    }
    try:
        codec = codecs[codec_name(number)]
    except KeyError:
        raise UnsupportedCodec(f"compression codec {number} is not supported by this version") from None
    if _IS_FREE_THREADED_BUILD:
        # A Kafka batch can have many snappy blocks, each much smaller than the target.
        size_of = snappy.decompress_raw_len if codec is codecs["snappy"] else None
        return Codec(codec.compress, functools.partial(_decompress_and_copy, codec, size_of))
    return codec


def _decompress_and_copy(
    codec: Codec, size_of: Callable[[Buffer], int] | None, source: Buffer, target: bytearray | memoryview
) -> int:
    """On a free-threaded build, with or without the GIL, cramjam does not write to a `memoryview`."""
    plain = bytearray(len(target) if size_of is None else min(len(target), size_of(source)))
    written = codec.decompress_into(source, plain)
    target[:written] = memoryview(plain)[:written]
    return written
