"""Warns before a deletion of records that will not relieve a full disk."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import TYPE_CHECKING

from flyq.cli.admin.deletion.space_estimate import Cut, is_short_of_space, shortfall
from flyq.cli.common.output import note
from flyq.model.errors import FlyqError, NotAuthorized
from flyq.model.ids import PartitionId
from flyq.model.messages import core as m
from flyq.model.messages.broker import DescribeBrokerRequest, DescribeBrokerResponse
from flyq.model.settings.topic_config import FOREVER, parse_topic_config
from flyq.protocol import apis

if TYPE_CHECKING:
    from flyq.client.cluster.cluster import Cluster

_BROKER_SECONDS = 3.0
_LOGS_PER_REQUEST = 100


async def preview_space(cluster: Cluster, cuts: Mapping[PartitionId, Cut]) -> None:
    """Print a warning for each broker that is short of disk space and gains little from `cuts`.

    The check is skipped for a caller who may not describe the cluster.
    """
    if cuts:
        for lines in await asyncio.gather(*(_check(cluster, broker, cuts) for broker in sorted(cluster.cache.brokers))):
            for number, line in enumerate(lines):
                note(f"  {line}" if number else f"flyq: warning: {line}")


def warn_of_ignored_limits(topic: str, current: Mapping[str, m.ConfigValue], changes: Mapping[str, str | None]) -> None:
    """Print a warning if `changes` set a retention limit that the topic ignores. None stands for a reset."""
    limits = [key for key in ("retention.bytes", "retention.ms") if changes.get(key) not in (None, str(FOREVER))]
    keys = current.keys() & {"cleanup.policy", "retention.strategy"}
    config = parse_topic_config({key: value for key in keys if (value := changes.get(key, current[key].value))})
    needed = [] if config.deletes else ["cleanup.policy=compact,delete"]
    if config.retention_strategy == "none":
        needed.append("retention.strategy=time-and-size")
    if limits and needed:
        note(f"flyq: warning: {topic}: {' and '.join(limits)} will free no space without {' and '.join(needed)}")


async def _check(cluster: Cluster, broker_id: int, cuts: Mapping[PartitionId, Cut]) -> list[str]:
    seconds = cluster.link_wait(_BROKER_SECONDS)
    try:
        async with asyncio.timeout(seconds):
            connection = await cluster.connection(broker_id)
            broker, _ = await cluster.request(
                connection, apis.DESCRIBE_BROKER, DescribeBrokerRequest(), DescribeBrokerResponse
            )
    except NotAuthorized:
        return []
    except (FlyqError, TimeoutError):
        return [f"cannot check how much space this frees on broker {broker_id}: it did not respond"]
    if not is_short_of_space(broker):
        return []
    refs = [m.PartitionRef(*partition) for partition in cuts]
    logs: list[m.LogInfo] = []
    try:
        for start in range(0, len(refs), _LOGS_PER_REQUEST):
            request = m.DescribeLogsRequest(segments=True, partitions=refs[start : start + _LOGS_PER_REQUEST])
            response, _ = await cluster.request(
                connection, apis.DESCRIBE_LOGS, request, m.DescribeLogsResponse, timeout=seconds
            )
            logs += (log for log in response.partitions if not log.error)
    except FlyqError as error:
        return [f"cannot check how much space this frees on broker {broker_id}: {error.message}"]
    found = [(log, cut) for log in logs if (cut := cuts.get(PartitionId(log.topic_id, log.partition))) is not None]
    return list(shortfall(broker, found))
