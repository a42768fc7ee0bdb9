"""The state that all parts of `Admin` share."""

from __future__ import annotations

from flyq.client.admin.executor import RequestExecutor
from flyq.client.cluster.cluster import Cluster


class BaseAdmin:
    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._executor = RequestExecutor(cluster)
