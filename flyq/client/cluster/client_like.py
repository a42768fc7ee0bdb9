"""The type of a client, for the packages that `flyq.Client` itself imports."""

from __future__ import annotations

from typing import Protocol

from flyq.client.cluster.cluster import Cluster


class ClientLike(Protocol):
    def _require_open_cluster(self) -> Cluster: ...
