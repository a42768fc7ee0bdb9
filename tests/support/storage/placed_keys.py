"""Batches whose keys a known hash has placed."""

from __future__ import annotations

from flyq.records.builder import build_batch
from flyq.records.key_sample import KEY_HASHES
from flyq.records.message import Message


def placed_keys(partitioner: str, *, partitions: int, keys: int = 60) -> list[bytearray]:
    """Return a batch for each partition. Together they have `keys` records."""
    messages: list[list[Message]] = [[] for _ in range(partitions)]
    for number in range(keys):
        key = b"c%d" % number
        messages[KEY_HASHES[partitioner](key) % partitions].append(Message(b"v", key))
    return [build_batch(each, now_ms=1) if each else bytearray() for each in messages]
