"""Everything that a broker's metrics are read from, put together."""

from __future__ import annotations

from collections.abc import Callable

from flyq.broker.footing import ControlPlane
from flyq.broker.group_lag import GroupLag
from flyq.broker.health import HealthFacts
from flyq.broker.observation import Observation
from flyq.broker.partition_readings import PartitionReadings
from flyq.broker.readings import BrokerReadings
from flyq.broker.services import Services
from flyq.net.registry import ConnectionRegistry
from flyq.replica.manager import PartitionManager
from flyq.storage.disk_room import DiskRoom


def observe(
    services: Services,
    registry: ConnectionRegistry,
    partitions: PartitionManager,
    control_plane: ControlPlane,
    facts: Callable[[], HealthFacts],
    room: DiskRoom,
    *,
    by_topic: bool,
) -> tuple[Observation, GroupLag]:
    """Begin to watch, and let `services.metrics` tell all that there is to tell. Stop the first that is returned."""
    metrics = services.metrics.metrics
    observation = Observation(services.metrics, services.workers, registry, room)
    observation.start()
    logs = PartitionReadings(partitions, services.secondary, services.wall_ms, by_topic=by_topic)
    lag = GroupLag(services, by_topic=by_topic)
    for prepare in (observation.prepare, logs.prepare, lag.refresh):
        metrics.preparation(prepare)
    readings = BrokerReadings(services, registry, partitions, control_plane, facts)
    for source in (observation.snapshots, readings.snapshots, logs.snapshots, lag.snapshots):
        metrics.source(source)
    return observation, lag
