"""After a start from restored volumes, elects the newest replica of each partition that has no complete one (M5)."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable

from flyq.app.kubernetes import probes
from flyq.app.kubernetes.pod import Release, ordinal_of
from flyq.app.kubernetes.restored import ReplicaReport, newest_replica, report_key, unelectable
from flyq.broker.lifecycle import BrokerCore
from flyq.client.admin.admin import Admin
from flyq.model.errors import MetadataConflict, NotReady
from flyq.model.ids import PartitionId


def report_replicas(core: BrokerCore, broker_id: int) -> ReplicaReport:
    """Return the report of a broker that has started."""
    ends = {report_key(p): core.log_end(PartitionId(p.topic_id, p.partition)) for p in unelectable(core.image)}
    return ReplicaReport(core.image.brokers[broker_id].incarnation, {key: end for key, end in ends.items() if end})


async def recover_partitions(
    core: BrokerCore, release: Release, connect: Callable[[], contextlib.AbstractAsyncContextManager[Admin]]
) -> None:
    """Recover the partitions whose replicas are all present. Raises `NotReady` if the caller must try again.

    Several pods may do this at once, because a recovery applies only to the epochs that it names.
    """
    ids = sorted(core.image.brokers)
    responses = await asyncio.gather(*(probes.ask_replicas(release, ordinal_of(broker_id)) for broker_id in ids))
    image = core.image
    reports = {
        broker_id: report
        for broker_id, report in zip(ids, responses, strict=True)
        if report and broker_id in image.brokers and report.incarnation == image.brokers[broker_id].incarnation
    }
    leaders = {(p.topic_id, p.partition, p.leader_epoch): newest_replica(p, reports) for p in unelectable(image)}
    if any(leaders.values()):
        async with connect() as admin:
            brokers = {broker.broker_id: broker for broker in (await admin.describe_cluster()).brokers}
            for state in await admin.describe_partitions(unhealthy_only=True):
                leader = leaders.get((state.topic_id, state.partition, state.leader_epoch))
                if leader is not None and brokers[leader].incarnation == reports[leader].incarnation:
                    with contextlib.suppress(MetadataConflict):
                        await admin.recover_partition(state, brokers[leader], "newest replica on restored volumes")
    if absent := [str(broker_id) for broker_id in ids if broker_id not in reports]:
        raise NotReady(f"waiting for broker(s) {', '.join(absent)}, which may have the newest records")
    if leaders:
        raise NotReady(f"recovering {len(leaders)} partition(s); if this lasts, see `flyq admin cluster health`")
