"""Random record values, generated before timing starts."""

from __future__ import annotations

import functools
import random

_POOL_BYTES = 32 << 20


@functools.lru_cache(maxsize=4)
def value_lists(value_bytes: int, records: int) -> list[list[bytes]]:
    """Return lists of `records` distinct values each. There are enough lists to exceed the CPU caches."""
    count = min(max(_POOL_BYTES // (value_bytes * records), 8), 200)
    rng = random.Random(1)
    return [[rng.randbytes(value_bytes) for _ in range(records)] for _ in range(count)]
