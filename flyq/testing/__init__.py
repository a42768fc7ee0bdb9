"""Real brokers for tests. Names are imported on first use, because every pytest run loads this package."""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

_MODULES = {"FlyqBroker": "broker", "FlyqCluster": "failover", "LocalCluster": "cluster"}

__all__ = ["FlyqBroker", "FlyqCluster", "LocalCluster"]

if TYPE_CHECKING:
    from flyq.testing.broker import FlyqBroker
    from flyq.testing.cluster import LocalCluster
    from flyq.testing.failover import FlyqCluster
else:

    def __getattr__(name: str) -> Any:
        if name not in _MODULES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(import_module(f"{__name__}.{_MODULES[name]}"), name)
