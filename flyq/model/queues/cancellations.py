"""The stored form of a share group's cancelled jobs in one partition (Q19): fixed-size rows, oldest first."""

from __future__ import annotations

import struct
from collections.abc import Iterable
from hashlib import blake2b
from typing import NamedTuple

from flyq.model.errors import InvalidRequest

_ROW = struct.Struct("<QQ8sI?")


class Cancellation(NamedTuple):
    """A cancelled job.

    Attributes:
        key_hash: Lets a program that knows only the job's key find it.
        attempts: The attempts that it had used.
        may_have_started: A worker may have run it, or still be running it, without having reported that.
    """

    offset: int
    time_ms: int
    key_hash: bytes
    attempts: int
    may_have_started: bool


def hash_key(key: bytes | None) -> bytes:
    return bytes(8) if key is None else blake2b(key, digest_size=8).digest()


def encode_cancellations(rows: Iterable[Cancellation]) -> bytes:
    return b"".join([_ROW.pack(*row) for row in rows])


def decode_cancellations(data: bytes | None, end: int | None = None) -> list[Cancellation]:
    """Return the rows, without the offsets from `end` on. Raises `InvalidRequest`."""
    if len(data or b"") % _ROW.size:
        raise InvalidRequest("a share group's list of cancelled jobs ends within a row")
    return [Cancellation(*row) for row in _ROW.iter_unpack(data or b"") if end is None or row[0] < end]
