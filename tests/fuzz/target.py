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
    """Inputs hold a document behind their first `at` bytes: it can be changed value by value and stay a document."""

    load: Callable[[bytes], Any]
    dump: Callable[[Any], bytes]
    at: int = 0


CBOR = Tree(decode, encode)
JSON = Tree(msgspec.json.decode, msgspec.json.encode)


class Target(NamedTuple):
    """`run` is called with bytes that may come from elsewhere: a network, a damaged disk, a user's file. It may raise
    what `allowed` names and nothing else, and may check more by `assert`. `seeds` are good inputs. `seal` makes a
    checksum fit again, so that damage gets behind it."""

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
    """For files whose last four bytes are the checksum of the others."""
    return data[:-4] + crc32c(data[:-4]).to_bytes(4, "big") if len(data) > 4 else data


def text(run: Callable[[str], Any]) -> Callable[[bytes], Any]:
    """A parser of text, fed with bytes as the command line and the environment bring them."""
    return lambda data: run(data.decode("utf-8", "surrogateescape"))
