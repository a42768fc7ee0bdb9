"""The encoding of a voter set in voter entries and snapshot files (V1): ascending node ids, each a big-endian u32."""

from __future__ import annotations

import struct
from collections.abc import Iterable
from itertools import pairwise

from flyq.model.errors import MalformedFrame

MAX_VOTERS = 64
"""The limit of the formats. A cluster has at most five voters, and a few more while they are being replaced."""
_ID = struct.Struct(">I")


def encode_voters(voters: Iterable[int]) -> bytes:
    return b"".join(map(_ID.pack, sorted(voters)))


def decode_voters(data: bytes) -> tuple[int, ...]:
    """Raises `MalformedFrame` unless `data` holds 1 to `MAX_VOTERS` ascending ids."""
    if not 0 < len(data) <= MAX_VOTERS * _ID.size or len(data) % _ID.size:
        raise MalformedFrame(f"a voter set cannot have {len(data)} bytes")
    voters = tuple(voter for (voter,) in _ID.iter_unpack(data))
    if any(first >= second for first, second in pairwise(voters)):
        raise MalformedFrame(f"the voters {voters} are not in ascending order")
    return voters
