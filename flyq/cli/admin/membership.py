"""What follows when a broker is added, replaced or removed: `client.toml`, and the advice on the next steps."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from flyq.cli.common.output import note
from flyq.health.hosts import Hosts, hosts_as_racks, registered_hosts
from flyq.health.voters import RAISE_REPLICATION
from flyq.model.errors import FlyqError
from flyq.model.listeners import CLIENT
from flyq.model.racks import Racks, choose_voters
from flyq.model.reports.survival import Layout

if TYPE_CHECKING:
    from flyq.app.offline.config_file import ConfigFile
    from flyq.model.messages.cluster import DescribeClusterResponse


def update_client_file(directory: str, cluster: DescribeClusterResponse, broker_id: int, address: str = "") -> None:
    """Make DIR/client.toml list the broker's new `address`, or without one, drop the broker.

    `cluster` is from before the change. The change has been made, so a failure is only a warning.
    """
    from flyq.app.offline.client_file import ClientFile
    from flyq.app.offline.config_file import find_configs, find_renamed_configs, read_configs
    from flyq.app.offline.member_settings import join_address
    from flyq.host.os_filesystem import OsFileSystem

    fs = OsFileSystem()
    registered = {
        info.broker_id: join_address(endpoint.host, endpoint.port)
        for info in cluster.brokers
        # A fenced broker may have been replaced at another address, which it has not registered yet.
        if (endpoint := info.endpoints.get(CLIENT)) and (info.broker_id == broker_id or not info.fenced)
    }
    try:
        client = ClientFile(fs, directory)
        # The cluster does not know the address of a broker that has never started, or is already removed.
        files = read_configs(find_configs(fs, directory), cluster.cluster_id)
        files += find_renamed_configs(fs, directory, cluster.cluster_id)
        former = {file.client_address() for file in files if file.config().broker.id == broker_id}
        former |= {registered.pop(broker_id)} if broker_id in registered else set()
        if not client.exists or (not address and not client.lists_any(former)):
            return
        client.list_servers([*registered.values(), *filter(None, [address])], former)
        client.write()
    except FlyqError as error:
        note(f"flyq: warning: bootstrap_servers in {directory}/client.toml is not updated: {error.message}")
        return
    if client.changed:
        servers = ",".join(client.servers)
        note(f"{client.path} now has the bootstrap servers {servers}; give applications the same")


def locations(directory: str, cluster: DescribeClusterResponse, new: ConfigFile) -> tuple[dict[int, str], Hosts]:
    """Return the racks and the hosts of all brokers, including a new or replaced one.

    The cluster learns them only when a broker starts, so those of the others are from DIR/ID/flyq.toml.
    """
    from flyq.app.offline.config_file import find_configs, read_configs
    from flyq.host.os_filesystem import OsFileSystem

    racks, hosts = {info.broker_id: info.rack for info in cluster.brokers}, registered_hosts(cluster.brokers)
    saved = (file.config() for file in read_configs(find_configs(OsFileSystem(), directory), cluster.cluster_id))
    for config in (*(it for it in saved if it.broker.id in cluster.unregistered), new.config()):
        racks[config.broker.id] = config.broker.rack
        hosts[config.broker.id] = config.cluster.entry(config.broker.id).host
    return racks, hosts


def quorum_warnings(racks: Racks, hosts: Hosts, voters: list[int]) -> list[str]:
    """Name the racks and the hosts without which the voters have no majority."""
    layout = Layout(frozenset(voters), frozenset(voters), ())
    return [
        f"the cluster does not survive the loss of {kind} {' or '.join(map(repr, critical))}, because no majority of "
        f"the voters would remain; spread them evenly over at least three {kind}s"
        for kind, names in (("rack", racks), ("host", hosts_as_racks(racks, hosts)))
        if (critical := layout.critical_racks(names))
    ]


def steps_after_adding(
    cluster: DescribeClusterResponse, broker_id: int, configured: Racks | None = None, hosts: Mapping[int, str] = {}
) -> str:
    """Say what makes use of a new broker, and what the cluster needs to survive the loss of a broker, rack or host."""
    racks = {**(configured or {}), **{info.broker_id: info.rack for info in cluster.brokers}}
    voters = [info.broker_id for info in cluster.brokers if info.voter]
    running = [info.broker_id for info in cluster.brokers if not (info.fenced or info.draining)]
    candidates = list(dict.fromkeys((*voters, *running, broker_id, *cluster.unregistered)))
    if len(candidates) < 3:
        return "the cluster needs three brokers to survive the loss of one; add another with flyq admin brokers add"
    chosen = choose_voters(hosts_as_racks(racks, hosts) or racks, candidates, 5 if len(voters) >= 5 else 3)
    command = f"  flyq admin raft voters set {','.join(map(str, chosen))}"
    if len(voters) < 3:
        steps = ["the cluster survives the loss of a broker only after these commands, once all brokers run:"]
        steps += [command, f"  {RAISE_REPLICATION}"]
        voters = chosen
    else:
        steps = ["then move existing partitions to it with flyq admin cluster rebalance --wait"]
        if len(quorum_warnings(racks, hosts, chosen)) < len(quorum_warnings(racks, hosts, voters)):
            kind = "host" if hosts_as_racks(racks, hosts) else "rack"
            steps += [f"to survive the loss of a {kind}, the cluster also needs other voters:", command]
            voters = chosen
    steps += [f"flyq: warning: {warning}" for warning in quorum_warnings(racks, hosts, voters)]
    return "\n".join(steps)
