"""The markers of a standby topic, which stays closed while restores continue it with later backups (M19)."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated

from msgspec import Meta

from flyq.model.errors import TopicExists
from flyq.model.settings.topic_config import RESTORE_INCOMPLETE

STANDBY = "standby"
"""The value of `RESTORE_INCOMPLETE`."""
FAILOVER = "failover"
"""The value of `RESTORE_INCOMPLETE` during a standby's final restore."""
STANDBY_TEXT = "a standby copy, and closed to clients until `flyq admin backup restore` runs without --standby"

StandbyMarker = Annotated[str, Meta(max_length=36, pattern=r"^[0-9a-f]{16}-[0-9]{1,19}\Z")]
"""The value of `RESTORED_FROM`: the topic's series, and the sequence number of the newest backup that changed it.

Offsets alone cannot show that a standby is ahead of a backup, because a later backup can commit the same records.
"""


def is_standby(configs: Mapping[str, str]) -> bool:
    """Return whether a topic's stored configuration marks a standby topic."""
    return configs.get(RESTORE_INCOMPLETE) == STANDBY


def is_failing_over(configs: Mapping[str, str]) -> bool:
    return configs.get(RESTORE_INCOMPLETE) == FAILOVER


def standby_marker(series: str, sequence: int) -> str:
    return f"{series}-{sequence}"


def marker_conflict(stored: str, wanted: str) -> str:
    """Return why a backup with the marker `wanted` cannot continue a topic that has `stored`, or an empty string."""
    stored_series, _, stored_sequence = stored.partition("-")
    series, _, sequence = wanted.partition("-")
    if series != stored_series:
        return "the backup has another copy of it"
    return "it has followed a later backup" if int(stored_sequence) > int(sequence) else ""


def no_longer_standby(name: str) -> TopicExists:
    return TopicExists(f"topic {name!r} is not a standby topic; after a failover, stop the schedule of --standby")
