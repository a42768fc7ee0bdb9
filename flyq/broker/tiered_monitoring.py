"""The health facts and metrics of tiered storage."""

from __future__ import annotations

from collections.abc import Iterator

from flyq.broker.monitoring.health import HealthFacts
from flyq.broker.monitoring.series import Series
from flyq.broker.tiered_storage import MANY_OBJECTS, TieredStorage
from flyq.metadata.controller.remote_logs import uses_store
from flyq.metadata.image.image import MetadataImage
from flyq.model.messages.remote import BEYOND_END
from flyq.remote.reader import RemoteReader
from flyq.telemetry.exposition import Snapshot
from flyq.telemetry.metrics import metric_snapshot

_REQUESTS = ("put", "get", "list", "remove", "marker")


def add_tiered_facts(
    facts: HealthFacts, tiered: TieredStorage, reader: RemoteReader | None, image: MetadataImage
) -> None:
    """Add the problems of the remote store. This also retries damaged objects, so that a repair is noticed."""
    if facts.stopping or not image.remote.store_id or not uses_store(image):
        return
    found = tiered.problems()
    if reader is not None and not tiered.store.problem:
        if failure := reader.store.problems.get("get"):
            found.append(f"a read from the remote store failed: {failure}")
        for damage in reader.damage(image):
            known = (fault for fault in tiered.verifier.faults(damage.partition) if fault.kind != BEYOND_END)
            if not any(fault.from_offset < damage.end <= fault.to_offset for fault in known):
                found.append(f"damaged data in the remote store: {damage.message}")
    facts.remote_problems, facts.remote_notices = found, tiered.verifier.notices()
    facts.excess_objects = tiered.object_count if tiered.object_count >= MANY_OBJECTS else 0


def tiered_snapshots(
    tiered: TieredStorage, reader: RemoteReader | None, image: MetadataImage, *, by_topic: bool
) -> Iterator[Snapshot | None]:
    """Yield the metrics, which have no samples without a store. Each None lets the caller run other tasks."""
    sizes = Series("flyq_partition_remote_size_bytes", by_topic)
    backlogs = Series("flyq_partition_upload_backlog_bytes", by_topic)
    for partition in tiered.tiering.led:
        if (log := image.remote_log(partition)) is not None:
            labels = image.topics_by_id[partition.topic_id].name, str(partition.partition)
            sizes.add(labels, log.size)
            backlogs.add(labels, tiered.tiering.backlog_bytes(partition))
            yield None
    yield sizes.snapshot()
    yield backlogs.snapshot()
    failed = [((kind,), reader.store.failed_requests[kind]) for kind in _REQUESTS] if reader else []
    yield metric_snapshot("flyq_remote_failed_requests_total", failed)
    yield metric_snapshot("flyq_remote_objects", [((), tiered.object_count)] if reader else [])
