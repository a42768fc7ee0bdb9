"""Warns before a write to a compacted topic if another hash than the writer's has placed its keys. No I/O."""

from __future__ import annotations

from typing import NamedTuple

from flyq.model.limits import KIB
from flyq.records.key_sample import KEY_HASHES, KeySample
from flyq.records.partitioner import DEFAULT_PARTITIONER


class SampleLimits(NamedTuple):
    """`records` and `bytes` apply to each partition."""

    partitions: int
    records: int
    bytes: int
    seconds: float


WRITE_SAMPLE = SampleLimits(partitions=8, records=50, bytes=16 * KIB, seconds=1.0)
"""Smaller than the sample of `flyq doctor`, because a write waits for it."""


def hash_of(partitioner: str) -> str | None:
    """Return the name in `KEY_HASHES` of the hash that a partitioner uses, or None if it uses no known one."""
    name = DEFAULT_PARTITIONER if partitioner in ("", "key-hash") else partitioner
    return name if name in KEY_HASHES else None


def mismatch_warning(sample: KeySample, topic: str, partitioner: str, option: str = "") -> str | None:
    """Return a warning if `partitioner` would miss sampled keys. `option` selects a partitioner for one write."""
    own = hash_of(partitioner)
    if own is None or (other := sample.other_hash(own)) is None:
        return None
    fix = f"run flyq admin configs alter {topic} -c partitioner={other.name}"
    if option:
        fix = f"pass {option} {other.name}, or {fix}"
    if other.may_be_chance:
        fix = f"so few keys can match by chance; if the topic's producers do use that hash, {fix}"
    return (
        f"{other.misplaced} of {len(sample)} recent keys of {topic} are in the partitions that {other.name} chooses, "
        f"but this write uses {partitioner or DEFAULT_PARTITIONER}, so it may not replace or delete a key's earlier "
        f"value; {fix}"
    )
