"""Decides which values a broker takes for the retention settings that it omits. No I/O.

The result depends on what the other brokers configure now, so no value outlives its origin.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

from flyq.model.limits import OFFSETS_RETENTION_MS
from flyq.model.settings.retention_changes import losses
from flyq.model.settings.topic_config import parse_topic_config

AGE, SIZE, OFFSETS = "retention.ms", "retention.bytes", "offsets.retention.ms"
NO_SIZE_LIMIT = {SIZE: "-1"}
"""Stands for a broker whose size limit is unknown."""
KEEP_ALL = {"cleanup.policy": "", "retention.strategy": "none"}
"""Two values of these settings can each delete what the other keeps, as `delete` and `compact` do."""


class Origin(NamedTuple):
    """The retention settings that a broker had configured in one incarnation."""

    incarnation: int
    settings: dict[str, str]


def protective(settings: Mapping[str, str]) -> dict[str, str]:
    """Return the settings that keep more than their defaults."""
    return {key: value for key, value in settings.items() if _keeps_more(key, value, None)}


def published(configured: Mapping[str, str], remembered: Mapping[str, str]) -> dict[str, str]:
    """Return what the other brokers follow. Limits count even if they are short, because they decide the size."""
    limits = {key: configured[key] for key in (AGE, SIZE) if key in configured}
    return (NO_SIZE_LIMIT if remembered else {}) | limits | protective(configured)


def followed_settings(
    own: Mapping[str, str],
    configured: Collection[str],
    others: Collection[Mapping[str, str]],
    harmless: Mapping[str, str] | None,
) -> dict[str, str]:
    """Return the values to take, so that a broker deletes nothing that the settings of `others` keep.

    Args:
        own: The broker's configured and remembered values.
        configured: The settings that it does not omit.
        others: What each other broker has `published`.
        harmless: The values of `KEEP_ALL`'s settings under which its records were written. None if it has no records.
    """
    taken: dict[str, str] = {}
    for settings in others:
        for key, value in settings.items():
            current = taken.get(key, own.get(key))
            if key not in configured and _keeps_more(key, value, None) and _keeps_more(key, value, current):
                is_harmless = current is None and (harmless is None or harmless.get(key) == value)
                taken[key] = value if is_harmless else KEEP_ALL.get(key, value)
    if AGE in taken and AGE not in own and SIZE not in configured and (size := _largest_size(others)) is not None:
        taken[SIZE] = str(size)
    return taken


def common_memory(remembered: Iterable[Mapping[str, str]], in_effect: Collection[Mapping[str, str]]) -> dict[str, str]:
    """Return the `remembered` settings that every other broker has `in_effect`, for a broker with an empty disk."""
    safest = followed_settings({}, (), list(remembered), None)
    return {key: value for key, value in safest.items() if all(key in values for values in in_effect)}


def _largest_size(others: Iterable[Mapping[str, str]]) -> int | None:
    """Return None if a broker that decides for itself when records expire has no size limit."""
    deciding = (settings for settings in others if not settings.keys().isdisjoint((AGE, SIZE, *KEEP_ALL)))
    limits = [parse_topic_config(topic_settings(settings)).size_limit for settings in deciding]
    return None if None in limits else max(limit for limit in limits if limit is not None)


def topic_settings(settings: Mapping[str, str]) -> dict[str, str]:
    """Return `settings` without the retention of offsets."""
    return {key: value for key, value in settings.items() if key != OFFSETS}


def _keeps_more(key: str, value: str, other: str | None) -> bool:
    """Whether `other`, or else the default, deletes what `value` keeps, in a topic with or without compaction."""
    if key == OFFSETS:
        return int(value) > (OFFSETS_RETENTION_MS if other is None else int(other))
    before, after = {key: value}, {} if other is None else {key: other}
    return any(any(losses(before | topic, after | topic)) for topic in ({}, {"cleanup.policy": "compact"}))
