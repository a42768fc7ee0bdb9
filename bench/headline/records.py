"""The records that every client sends."""

from __future__ import annotations

import random

Record = tuple[bytes, bytes, list[tuple[str, bytes]]]
"""Key, value and headers."""

CHUNK = 1000
"""Records per `send_many` or `consume` call, and between two readings of the clock."""
SHAPES = {
    "standard": frozenset[str](),
    "sizes": frozenset({"sizes"}),
    "headers": frozenset({"headers"}),
    "zstd": frozenset({"zstd"}),
    "mixed": frozenset({"sizes", "headers", "zstd"}),
}
"""How each shape differs from an uncompressed 200-byte value with one header."""


def make_chunks(shape: str, count: int = 100) -> list[list[Record]]:
    """Return `count` lists of records, all with different keys."""
    features, rng = SHAPES[shape], random.Random(1)

    def record(number: int) -> Record:
        size = min(20 + int(rng.expovariate(1 / 180)), 4000) if "sizes" in features else 200
        # Hexadecimal digits compress to about half their size.
        value = rng.randbytes(size // 2).hex().encode()
        headers = [("trace-id", rng.randbytes(16))]
        if "headers" in features:
            headers += [("content-type", b"text/plain"), ("source", b"checkout"), ("attempt", b"%d" % (number % 3))]
        return b"customer-%d" % number, value, headers

    return [[record(chunk * CHUNK + index) for index in range(CHUNK)] for chunk in range(count)]
