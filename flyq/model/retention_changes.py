"""Finds the changes of topic settings that can delete records. No I/O."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from flyq.model.topic_config import TOPIC_CONFIG_KEYS, parse_topic_config
from flyq.model.units import format_size, short_seconds

RETENTION_KEYS = tuple(key for key, setting in TOPIC_CONFIG_KEYS.items() if setting.decides_retention)
"""The settings that decide which records a topic keeps."""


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
    old, new = parse_topic_config(before), parse_topic_config(after)
    if new.expiry_ms is not None and (old.expiry_ms is None or new.expiry_ms < old.expiry_ms):
        yield f"shorter retention can delete records older than {short_seconds(new.expiry_ms / 1000)}"
    old_size, new_size = old.size_limit, new.size_limit
    if new_size is not None and (old_size is None or new_size < old_size):
        yield f"a lower retention size can delete records beyond {format_size(new_size)} per partition"
    if new.deletes and new.retention_strategy not in (old.retention_strategy, "none"):
        yield f"retention.strategy {new.retention_strategy} can delete records that {old.retention_strategy} kept"
    if new.compacts and not old.compacts:
        yield "compaction will delete all records but the latest of each key"
    elif new.compacts and new.min_compaction_lag_ms < old.min_compaction_lag_ms:
        yield "a shorter min.compaction.lag.ms lets compaction delete newer records"
    if new.compacts and old.compacts and new.delete_retention_ms < old.delete_retention_ms:
        yield "a shorter delete.retention.ms can delete tombstones that consumers have not read"
