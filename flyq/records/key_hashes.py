"""The hashes by which Kafka's clients choose a key's partition."""

from __future__ import annotations

from flyq.host import raw


def murmur2(key: bytes) -> int:
    """Return the 32-bit MurmurHash2 of `key` with Kafka's seed, without its sign bit."""
    data: raw.Bytes = key
    size: raw.i64 = len(key)
    at: raw.i64
    factor: raw.u64 = 0x5BD1E995
    mask: raw.u64 = 0xFFFFFFFF
    state: raw.u64 = 0x9747B28C
    state ^= size
    for at in range(0, size - 3, 4):
        mixed: raw.u64 = (raw.little_i32_at(data, at) & mask) * factor & mask
        state = (state * factor ^ (mixed ^ mixed >> 24) * factor) & mask
    if size & 3:
        for at in range(size & ~3, size):
            state ^= data[at] << 8 * (at & 3)
        state = state * factor & mask
    state = (state ^ state >> 13) * factor & mask
    return (state ^ state >> 15) & 0x7FFFFFFF


def fnv1a(key: bytes) -> int:
    """Return the unsigned 32-bit FNV-1a hash of `key`."""
    mask: raw.u64 = 0xFFFFFFFF
    state: raw.u64 = 0x811C9DC5
    data: raw.Bytes = key  # compiled, a loop over `key` itself would yield signed bytes
    at: raw.i64
    for at in range(len(key)):
        state = (state ^ data[at]) * 0x01000193 & mask
    return state
