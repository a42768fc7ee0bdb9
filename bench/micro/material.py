"""Deterministic records and batches for the micro-benchmarks."""

from __future__ import annotations

import random
from typing import NamedTuple

from flyq.records.builder import encode_batch
from flyq.records.header import NO_PRODUCER

NOW = 1_700_000_000_000


class Shape(NamedTuple):
    """A batch of `records` values of `value` bytes each."""

    value: int
    records: int

    def __str__(self) -> str:
        return f"{self.value}Bx{self.records}"

    @property
    def words(self) -> str:
        """For `extra_info`."""
        return f"{self.records} records of {self.value} B"


SMALL = Shape(100, 1000)
PLAIN = Shape(1024, 16)
"""A batch of about 16 KiB: what the broker's own benchmarks send."""


def texts(shape: Shape) -> list[bytes | None]:
    """Values as programs send them: words and numbers, which a codec halves or better."""
    rng = random.Random(1)
    words = [b"%x" % rng.getrandbits(32) for _ in range(64)]
    values: list[bytes | None] = []
    for number in range(shape.records):
        line = b" ".join([b'{"order": %d' % number, *rng.choices(words, k=shape.value // 8)])
        values.append(line[: shape.value].ljust(shape.value, b"."))
    return values


def batch_of(shape: Shape, producer: tuple[int, int, int] = (NO_PRODUCER, -1, -1)) -> bytearray:
    """Sealed, not compressed."""
    return encode_batch([NOW] * shape.records, None, texts(shape), producer=producer)
