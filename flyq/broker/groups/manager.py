"""Keep the group coordinator, offset commits and offsets logs up to date with metadata."""

from __future__ import annotations

from flyq.broker.cluster.control_plane import ControlPlane
from flyq.broker.groups.driver import GroupDriver
from flyq.broker.groups.offsets_logs import OffsetsLogs
from flyq.host.clock import Clock
from flyq.metadata.image.delta import groups_delta
from flyq.metadata.image.image import MetadataImage
from flyq.metadata.image.records import Record
from flyq.replica.core.lease import Lease
from flyq.replica.local_logs import LocalLogs


class Groups:
    """Owns the `GroupDriver`, which runs group coordination and commits, and the local `__consumer_offsets` logs.

    Create this object after the broker has registered and `PartitionManager.start` has run. `lease` is the broker's
    leader lease (L9), or None on a standalone broker.
    """

    def __init__(
        self,
        control_plane: ControlPlane,
        local_logs: LocalLogs,
        clock: Clock,
        broker_id: int,
        cluster_id: str,
        lease: Lease | None,
        offsets_retention_ms: int,
    ) -> None:
        image = control_plane.machine.image
        self._control_plane = control_plane
        self._recovered_logs = local_logs.internal_logs
        self.logs = OffsetsLogs(local_logs.context, cluster_id)
        self.driver = GroupDriver(
            broker_id,
            image,
            clock,
            lambda: lease is None or lease.held(clock.monotonic()),
            control_plane.submit,
            offsets_retention_ms,
        )
        control_plane.add_listener(self._changed)

    def _changed(self, before: MetadataImage, after: MetadataImage, records: tuple[Record, ...] | None) -> None:
        delta = groups_delta(before, after, records)
        self.logs.changed(after, delta)
        self.driver.changed(before, after, records, delta)

    async def start(self) -> None:
        """Open the offsets logs, and start copying committed offsets to them. Raises `StorageFailed`."""
        await self.logs.start(self._control_plane.machine.image, self._recovered_logs)

    async def stop_requests(self) -> None:
        """Fail all pending group requests."""
        await self.driver.stop()

    async def stop(self) -> None:
        await self.driver.stop()
        await self.logs.stop()
