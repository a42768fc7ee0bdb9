"""Finds the changes of topic settings that can delete records. No I/O."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import partial
from typing import NamedTuple

from flyq.model.settings.topic_config import TOPIC_CONFIG_KEYS, parse_topic_config
from flyq.model.units import format_size, short_seconds

RETENTION_KEYS = tuple(key for key, setting in TOPIC_CONFIG_KEYS.items() if setting.decides_retention)
"""The settings that decide which records a topic keeps."""


class Loss(NamedTuple):
    """Records that a change can delete: those older than `age_ms`, and those beyond `size` bytes in a partition.

    `is_selective` means that compaction or a plugin chooses among them. `is_remote` adds those that are only in the
    remote store.
    """

    text: str
    age_ms: int | None = None
    size: int | None = None
    is_selective: bool = False
    is_remote: bool = False


def protective_settings(candidates: Mapping[str, str], base: Mapping[str, str]) -> dict[str, str]:
    """Return those of `candidates` that cannot be reset to `base` without deleting records.

    A setting that would keep records by itself stays even if another one keeps them too.
    """
    for key in candidates:
        if any(losses({**base, key: candidates[key]}, base)):
            continue
        others = {other: value for other, value in candidates.items() if other != key}
        if not any(losses({**base, **candidates}, {**base, **others})):
            return protective_settings(others, base)
    return dict(candidates)


def losses(before: Mapping[str, str], after: Mapping[str, str]) -> Iterator[str]:
    """Describe the records that the new configuration deletes and the old one kept."""
    return (loss.text for loss in find_losses(before, after))


def find_losses(before: Mapping[str, str], after: Mapping[str, str]) -> Iterator[Loss]:
    """Like `losses`, with the limits from which the records can be counted."""
    old, new = parse_topic_config(before), parse_topic_config(after)
    age, size = new.expiry_ms, new.size_limit
    if age is not None and (old.expiry_ms is None or age < old.expiry_ms):
        shown = f"{age} ms" if 0 < age < 1000 else short_seconds(age / 1000)
        yield Loss(f"shorter retention can delete records older than {shown}", age)
    if size is not None and (old.size_limit is None or size < old.size_limit):
        yield Loss(f"a lower retention size can delete records beyond {format_size(size)} per partition", size=size)
    if new.deletes and new.retention_strategy not in (old.retention_strategy, "none"):
        text = f"retention.strategy {new.retention_strategy} can delete records that {old.retention_strategy} kept"
        yield Loss(text, age, size) if new.retention_strategy == "time-and-size" else Loss(text, 0, is_selective=True)
    if old.tiered and not new.tiered:
        yield Loss("turning tiered storage off deletes the records that are only in the store", is_remote=True)
    compacted = partial(Loss, age_ms=new.min_compaction_lag_ms, is_selective=True)
    if new.compacts and not old.compacts:
        yield compacted("compaction will delete all records but the latest of each key")
    elif new.compacts and new.min_compaction_lag_ms < old.min_compaction_lag_ms:
        yield compacted("a shorter min.compaction.lag.ms lets compaction delete newer records")
    if new.compacts and old.compacts and new.delete_retention_ms < old.delete_retention_ms:
        text = "a shorter delete.retention.ms can delete tombstones that consumers have not read"
        yield compacted(text, age_ms=new.delete_retention_ms)
