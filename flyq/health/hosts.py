"""Which brokers share a host. The warnings about losses treat such a host as a rack; placement does not. No I/O.

A broker's host is the one to which other brokers connect. The name that it advertises to clients says nothing about its
machine, because a load balancer or a port mapping can give all brokers the same one.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import TYPE_CHECKING

from flyq.model.racks import Racks, brokers_by_rack
from flyq.model.units import number_list

if TYPE_CHECKING:
    from flyq.model.messages.cluster import BrokerDescription

Hosts = Mapping[int, str]
"""The host of each broker."""

RACK_PER_HOST = "give each host its own broker.rack"
_LOCALHOST = {"localhost": "127.0.0.1", "::1": "127.0.0.1"}


def registered_hosts(brokers: Iterable[BrokerDescription]) -> dict[int, str]:
    return {broker.broker_id: broker.endpoints["peer"].host for broker in brokers if "peer" in broker.endpoints}


def hosts_as_racks(racks: Racks, hosts: Hosts) -> dict[int, str]:
    """Return the host of each broker that shares one, unless several racks already divide the cluster.

    The loss of any other host is that of a single broker, which has its own warnings.
    """
    if len(brokers_by_rack(racks)) > 1:
        return {}
    return {broker: host for host, brokers in _shared_hosts(hosts).items() for broker in brokers}


def sharing_warnings(racks: Racks, hosts: Hosts) -> Iterator[str]:
    """Name the hosts whose racks do not keep a partition's replicas apart."""
    members = brokers_by_rack(racks).values()
    exposed = [
        f"{host} (brokers {number_list(sorted(brokers))})"
        for host, brokers in _shared_hosts(hosts).items()
        if not any(brokers <= rack and not hosts.keys() <= rack for rack in members)
    ]
    if exposed:
        yield (
            f"a partition can get several replicas on host {' or '.join(exposed)}, whose loss would then stop it; "
            f"{RACK_PER_HOST} (--rack for a new broker); see docs/operations/large-hosts.md"
        )


def _shared_hosts(hosts: Hosts) -> dict[str, set[int]]:
    """Return the brokers of each host that has several. A cluster on a single host has no better placement."""
    by_host = brokers_by_rack({broker: _LOCALHOST.get(host, host) for broker, host in hosts.items()})
    return {host: brokers for host, brokers in by_host.items() if 1 < len(brokers) < len(hosts)}
