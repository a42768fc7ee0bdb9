"""How a client reaches its brokers over HTTP, as it does for their schema registry."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

from flyq.client.cluster.bootstrap import Address
from flyq.client.cluster.connection import Connector


@dataclass(slots=True)
class ClusterAccess:
    """Any thread may use it. `schemas` has the client's cache for each registry."""

    addresses: Callable[[], Sequence[Address]]
    connector: Connector
    schemas: dict[Any, Any] = field(default_factory=dict)
