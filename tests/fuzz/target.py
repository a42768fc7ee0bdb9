"""A fuzz target: a parser, its valid seed inputs, and ways to get mutated input past its checksums and decoding."""

from __future__ import annotations

from array import array
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import msgspec
from fastcrc.crc32 import iscsi as crc32c

from flyq.model.cbor import decode, encode
from flyq.model.errors import FlyqError


class Tree(NamedTuple):
    """A codec for the document that starts at byte `offset` of an input, so that it can be mutated value by value."""

    load: Callable[[bytes], Any]
    dump: Callable[[Any], bytes]
    offset: int = 0


CBOR = Tree(decode, encode)
JSON = Tree(msgspec.json.decode, msgspec.json.encode)


class Target(NamedTuple):
    """A parser of untrusted bytes.

    `run` may raise only the `allowed` exceptions, and may assert further properties. `seeds` are valid inputs. `seal`
    recomputes checksums, so that a mutated input passes them.
    """

    name: str
    run: Callable[[bytes], Any]
    seeds: Sequence[bytes]
    allowed: tuple[type[Exception], ...] = (FlyqError,)
    seal: Callable[[bytes], bytes] | None = None
    tree: Tree | None = None


def exact(data: bytes) -> memoryview:
    """Copy `data` to a block of exactly its size. The terminator of `bytes` would hide an over-read by one byte."""
    return memoryview(array("B", data)[:])


def seal_end(data: bytes) -> bytes:
    """Recompute the checksum in the last four bytes."""
    return data[:-4] + crc32c(data[:-4]).to_bytes(4, "big") if len(data) > 4 else data


def text(run: Callable[[str], Any]) -> Callable[[bytes], Any]:
    """Adapt a text parser to bytes, which are decoded like command-line arguments and environment variables."""
    return lambda data: run(data.decode("utf-8", "surrogateescape"))
