"""Random record values, generated before timing starts, and the number of values sent together."""

from __future__ import annotations

import functools
import random
from typing import NamedTuple

from flyq.records.builder import BODY_OVERHEAD, encode_batch, record_size
from flyq.records.header import HEADER_SIZE

_POOL_BYTES = 32 << 20


class Shape(NamedTuple):
    """`value` bytes a record, `records` a batch. 1000 as far as a batch stays near a MiB."""

    name: str
    value: int
    records: int

    @property
    def batch_size(self) -> int:
        """A producer's `batch_size` under which exactly `records` records make a batch."""
        return HEADER_SIZE + BODY_OVERHEAD + self.records * record_size(None, bytes(self.value), None)

    @property
    def wire_size(self) -> int:
        """Bytes of such a batch on the wire and on disk."""
        return len(encode_batch([0] * self.records, None, [bytes(self.value)] * self.records))


SHAPES = {
    shape.name: shape for shape in (Shape("100B", 100, 1000), Shape("1KiB", 1024, 1000), Shape("16KiB", 16_384, 64))
}


@functools.lru_cache(maxsize=4)
def value_lists(value: int, records: int) -> list[list[bytes]]:
    """Lists of `records` different values of `value` bytes, enough of them that caches hold no whole round."""
    lists = min(max(_POOL_BYTES // (value * records), 8), 200)
    noise = random.Random(1)
    return [[noise.randbytes(value) for _ in range(records)] for _ in range(lists)]
