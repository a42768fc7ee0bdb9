"""Deterministic records and batches for the micro-benchmarks."""

from __future__ import annotations

import random
from typing import NamedTuple

from flyq.records.builder import encode_batch
from flyq.records.header import NO_PRODUCER

NOW = 1_700_000_000_000


class Shape(NamedTuple):
    """A batch of `records` values of `value_bytes` bytes each."""

    value_bytes: int
    records: int

    def __str__(self) -> str:
        return f"{self.value_bytes}Bx{self.records}"

    @property
    def description(self) -> str:
        return f"{self.records} records of {self.value_bytes} B"


SMALL_RECORDS = Shape(100, 1000)
TYPICAL = Shape(1024, 16)
"""A batch of about 16 KiB, as in the `broker-16KiB` rows of `make bench`."""


def text_values(shape: Shape) -> list[bytes | None]:
    """Return text values that compress to half their size or less."""
    rng = random.Random(1)
    words = [b"%x" % rng.getrandbits(32) for _ in range(64)]
    values: list[bytes | None] = []
    for number in range(shape.records):
        line = b" ".join([b'{"order": %d' % number, *rng.choices(words, k=shape.value_bytes // 8)])
        values.append(line[: shape.value_bytes].ljust(shape.value_bytes, b"."))
    return values


def make_batch(shape: Shape, producer: tuple[int, int, int] = (NO_PRODUCER, -1, -1)) -> bytearray:
    """Return an uncompressed batch with its checksum."""
    return encode_batch([NOW] * shape.records, None, text_values(shape), producer=producer)
