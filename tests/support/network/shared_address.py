"""One address for several clusters, like a host name or a load balancer that is switched at a failover."""

from __future__ import annotations

from random import Random

from tests.support.network.dropping_proxy import DroppingProxy


class SharedAddress(DroppingProxy):
    """Forwards each new connection to the first broker of the current bootstrap list."""

    def __init__(self, bootstrap: str) -> None:
        super().__init__(0, Random(0), chance=0)
        self.switch(bootstrap)

    def switch(self, bootstrap: str) -> None:
        self._target = int(bootstrap.split(",", maxsplit=1)[0].rpartition(":")[2])
