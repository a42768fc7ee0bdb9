"""Decides whether a backup can continue a standby topic (M19). No I/O.

A standby is only a cache: a topic that cannot be continued is deleted and copied again, and there is no other repair.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from typing import NamedTuple

from flyq.backup.manifest import PartitionBackup
from flyq.model.messages.backup import ExportedTopic
from flyq.model.messages.core import NewTopic
from flyq.model.settings.tiered_config import is_tiered
from flyq.model.standby import marker_conflict


def series_prefix(cluster_id: str) -> str:
    """Return the first digits of each series of a cluster, by which a standby notices another cluster's backups."""
    return hashlib.sha256(cluster_id.encode()).hexdigest()[:6]


class LogBounds(NamedTuple):
    """The log start and log end of a partition."""

    start: int
    end: int


class StandbyCopy(NamedTuple):
    """A standby topic, the bounds of its partitions, and the `marker` that the backup would give it."""

    topic: ExportedTopic
    logs: Sequence[LogBounds]
    marker: str

    def conflict(self, new: NewTopic, partitions: Sequence[PartitionBackup]) -> str:
        """Return why the topic cannot become `new` with the records of `partitions`, or an empty string."""
        if conflict := marker_conflict(self.topic.restored_from, self.marker):
            return conflict
        if self.topic.replication_factor != new.replication_factor:
            return f"its replication factor is {self.topic.replication_factor} instead of {new.replication_factor}"
        if self.topic.partitions > new.partitions:
            return "it has more partitions than the backup"
        if is_tiered(self.topic.configs) and not is_tiered(new.configs):
            return "it may have evicted records, and is not tiered any more"
        for number, (log, partition) in enumerate(zip(self.logs, partitions, strict=False)):
            if log.start > partition.start_offset or log.end > partition.end_offset:
                return f"its partition {number} is ahead of the backup"
        return ""

    def is_current(self, new: NewTopic, partitions: Sequence[PartitionBackup]) -> bool:
        """Whether a standby run has nothing to change."""
        bounds = [LogBounds(partition.start_offset, partition.end_offset) for partition in partitions]
        return self.topic.configs == new.configs and list(self.logs) == bounds
