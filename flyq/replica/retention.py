"""Applies retention on a leader (L10). `flyq.storage.segment.retention` decides what has expired."""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from flyq.model.errors import InvalidConfig
from flyq.model.settings.tiered_config import is_tiered
from flyq.replica.context import ReplicaContext
from flyq.replica.core.leader import Leader
from flyq.replica.core.replica import Replica
from flyq.replica.driver import ReplicationDriver
from flyq.replica.local_partition import LocalPartition
from flyq.storage.segment.retention import RETENTION_STRATEGIES, limits_within_segment, segments_to_delete


class Retention(msgspec.Struct, frozen=True):
    """Raises the log start offset of one partition during its housekeeping."""

    _partition: LocalPartition
    _replica: Replica
    _driver: ReplicationDriver
    _context: ReplicaContext
    _is_closed: Callable[[], bool]

    @property
    def is_tiered(self) -> bool:
        """Whether deletions go through the remote log (U7). The log gets new settings later than the metadata."""
        topic = self._driver.shared.image.topic_by_id(self._replica.id.topic_id)
        return self._partition.log.config.tiered or (topic is not None and is_tiered(topic.configs))

    async def apply(self, wall_ms: int) -> bool:
        """Delete some of the data that retention has expired. Return whether more remains to be deleted.

        Deleting pauses appends, so first check whether there is anything to delete.
        """
        log, role = self._partition.log, self._replica.role
        if not isinstance(role, Leader) or len(log.segments) < 2 or self.is_tiered:
            log.plugin_status.clear(RETENTION_STRATEGIES.kind)
            return False
        if self._is_closed() or self._replica.store.busy is not None:
            return False
        config, notify = log.config, self._context.before_retention
        try:
            expired = segments_to_delete(log, wall_ms, log.plugin_status)
        except InvalidConfig:  # the log's other maintenance continues
            return False
        start = expired.next_offset if expired.segments else await self._start_within_segment(wall_ms)
        if start <= log.log_start_offset and not expired.segments:
            return False
        report = None if notify is None else await notify(self._replica.id, start)
        if (
            self._is_closed()
            or self._replica.role is not role
            or not self._replica.still_uses(config)
            or self.is_tiered
        ):
            return False  # the decision is out of date
        leader = self._driver.engine.leader(self._replica.id)
        if leader.serving:
            leader.move_start(start, self._driver.now())
            if report is not None:
                report()
            self._driver.execute_outputs()
            await self._driver.runner.idle(self._replica.id)
        return expired.more

    async def _start_within_segment(self, wall_ms: int) -> int:
        """The offset inside the oldest segment at which retention lets the log start, or 0."""
        log, role = self._partition.log, self._replica.role
        limits = limits_within_segment(log, wall_ms, disk_low=self._context.disk_low, disk_full=self.is_on_full_disk())
        if limits is None:
            return 0
        start = await self._context.run_maintenance(log.retention_start_offset, limits)
        return start if not self._is_closed() and self._replica.role is role else 0

    def is_on_full_disk(self) -> bool:
        """Whether a live replica's disk is full. Such a broker stops leading, but only the leader applies retention."""
        image = self._driver.shared.image
        live = image.impaired.intersection(self._replica.state.replicas) - image.fenced
        return bool(self._context.disk_full) or any(image.brokers[broker].disk_full for broker in live)
