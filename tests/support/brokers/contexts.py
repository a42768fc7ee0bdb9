"""Builds the services' contexts, which have no defaults, for a healthy standalone broker."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any
from unittest.mock import AsyncMock, Mock

from flyq.broker.cluster.cluster_clock import ClusterClock
from flyq.broker.cluster.raft_view import StandaloneRaftView
from flyq.broker.services.context import ClusterContext, LogContext
from flyq.broker.telemetry import BrokerMetrics
from flyq.host.clock import SystemClock
from flyq.metadata.image.image import MetadataImage
from flyq.model.limits import MAX_FETCH_BYTES, MAX_TRANSACTION_TIMEOUT_MS, OFFSETS_RETENTION_MS
from flyq.model.messages.remote import VerifyRemoteLogResponse
from flyq.net.client_table import ClientTable
from flyq.registry.decoder import RecordDecoder
from flyq.replica.maintenance.compactor import CompactionSettings, Compactor
from flyq.replica.maintenance.secondary import SecondaryIndexes
from flyq.replica.metrics import FlushWatch
from flyq.security.validation.isolation import Isolation


class Contexts:
    """Holds the fields that both contexts have. Keyword arguments of the methods replace their defaults."""

    def __init__(
        self, image: Callable[[], MetadataImage], metrics: BrokerMetrics, broker_id: int = 1, now_ms: int = 0
    ) -> None:
        self._common = broker_id, image, metrics, lambda: now_ms

    def cluster(self, consensus: Any, **fields: Any) -> ClusterContext:
        defaults = {
            "cluster_id": "c",
            "advertised": None,
            "topic_defaults": {},
            "make_room": lambda: False,
            "disk_full": _has_space,
            "raft": StandaloneRaftView(consensus),
            "peer_calls": None,
            "consensus_until": None,
            "max_transaction_timeout_ms": MAX_TRANSACTION_TIMEOUT_MS,
            "offsets_retention_ms": OFFSETS_RETENTION_MS,
            "monotonic": lambda: asyncio.get_running_loop().time(),
            "lineage": None,
            "cluster_clock": ClusterClock(SystemClock()),
            "clients": ClientTable(),
            "slow_cause": lambda broker_id: "",
            "suspension": lambda broker_id: None,
            "suspend_demotion": AsyncMock(),
            "metadata_may_be_behind": lambda: False,
            "agree_on_store": None,
        }
        return ClusterContext(*self._common, consensus=consensus, **defaults | fields)

    def logs(self, partitions: Any, workers: Any, **fields: Any) -> LogContext:
        defaults = {
            "response_size_limit": lambda: MAX_FETCH_BYTES,
            "secondary": Mock(SecondaryIndexes, describe=lambda partition: []),
            "compactor": Mock(Compactor, settings=CompactionSettings(0), backlogs=AsyncMock(return_value=[])),
            "health": list,
            "verify_remote_log": AsyncMock(return_value=VerifyRemoteLogResponse([])),
            "follower_lag": lambda partition: {},
            "new_replica_problems": lambda partition: {},
            "when_flushed": FlushWatch().add,
            "isolation": Isolation(),
            "decoder": RecordDecoder(),
            "lease_held": lambda: True,
            "follower_reads": False,
            "reaches_cluster": lambda: True,
            "offset_listed": lambda partition, peer, target, offset: offset,
            "on_queue_event": lambda text, topic: None,
        }
        return LogContext(*self._common, partitions=partitions, workers=workers, **defaults | fields)


async def _has_space() -> str:
    return ""
