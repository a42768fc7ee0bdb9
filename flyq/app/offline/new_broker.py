"""Write the directory of a broker that joins an existing cluster, modelled on another broker's configuration.

DIR is the directory given with `--dir`. It has one subdirectory, DIR/ID, for each broker id.
"""

from __future__ import annotations

import datetime
import itertools
import os
from collections.abc import Callable, Container, Iterable, Sequence
from typing import TYPE_CHECKING, NamedTuple

from flyq.app.config_cluster import Member
from flyq.app.config_listeners import ANY_ADDRESS
from flyq.app.config_values import is_loopback
from flyq.app.offline.config_file import ConfigFile, find_configs, find_renamed_configs, read_configs
from flyq.app.offline.member_settings import NewBroker, member_settings, tls_files
from flyq.app.offline.named_files import CLIENT_AUTHORITY_FILE as CLIENT_AUTHORITY_FILE
from flyq.app.offline.named_files import NamedFiles, read_named_files
from flyq.app.offline.new_cluster import check_rack, write_files
from flyq.app.peers import read_tls_files
from flyq.host.filesystem import FileSystem
from flyq.model.errors import ConfigError, UnknownBroker, UsageError
from flyq.model.listeners import KAFKA
from flyq.security.tls.certificates import KeyPair, is_trusted
from flyq.storage.datadir.directory import translate_os_errors
from flyq.storage.datadir.voters import VoterSet, write_voters

if TYPE_CHECKING:
    from flyq.model.messages.cluster import BrokerDescription, DescribeClusterResponse

_NOT_INHERITED = (
    "broker.rack",
    "broker.first_user",
    "listen.host",
    "listen.advertise",
    "listen.names",
    "kafka.advertise",
    "listeners.",
    "cluster.observer",
    "cluster.seeds",
    "client.",
)


class BrokerFiles(NamedTuple):
    """A new broker's configuration, and the other files of its directory by name."""

    file: ConfigFile
    extra_files: dict[str, bytes]
    copies: NamedFiles


def read_authority(fs: FileSystem, directory: str, option: str = "--dir") -> KeyPair:
    """Read the certificate and key of the certificate authority (CA). Raises `ConfigError` if one is missing."""
    try:
        return KeyPair(*read_tls_files(fs, [f"{directory}/authority.pem", f"{directory}/authority.key"]))
    except ConfigError as error:
        raise ConfigError(f"{error.message}; {option} must contain the cluster's CA certificate and key") from None


def check_authority(fs: FileSystem, authority: KeyPair, template: ConfigFile, option: str = "--dir") -> None:
    """Raise `UsageError` if the files of an existing broker show that its cluster has another CA."""
    peer = template.config().peer
    trusted = template.resolve(peer.authority)
    if peer.tls and peer.authority and fs.exists(trusted) and not is_trusted(authority, *read_tls_files(fs, [trusted])):
        raise UsageError(f"the CA in {option} is not the cluster's CA, {trusted}")


def plan_join(
    fs: FileSystem,
    directory: str,
    cluster: DescribeClusterResponse,
    broker: NewBroker,
    now: datetime.datetime,
    *,
    like: str = "",
    rack: str = "",
    names: Sequence[str] = (),
    replace: bool = False,
) -> BrokerFiles:
    """Plan the files in DIR/ID for a new observer (a non-voter), or for a stopped broker's replacement.

    `like` is the path of an existing broker's configuration, to use as a template. Nothing is written.
    """
    broker_id, directory = broker.member.broker_id, os.path.abspath(directory)
    renamed = find_renamed_configs(fs, directory, cluster.cluster_id)
    paths = [like] if like else find_configs(fs, directory) or [file.path for file in renamed]
    if not paths:
        raise UsageError(f"{directory} contains no ID/flyq.toml; pass an existing broker's configuration with --like")
    template = ConfigFile.read(paths[0])
    founders, seeds = _founders_and_seeds(template, cluster)
    old = next((info for info in cluster.brokers if info.broker_id == broker_id), None)
    if replace and old is None and broker_id not in founders:
        raise UnknownBroker(f"there is no broker {broker_id}; use `flyq admin brokers add`")
    if replace and old is not None and not old.fenced:
        raise UsageError(f"broker {broker_id} is running; stop it before replacing it")
    check_path_unused(fs, f"{directory}/{broker_id}")
    if broker_id in founders:
        founders[broker_id] = broker.member
    rack = rack or (old.rack if old else "")
    used_ports = _registered_ports(cluster, broker_id)
    occupied = occupied_ports(fs, directory, cluster, broker_id)
    # A broker that was given the address of one that never started takes its place, and so its Kafka port too.
    superseded = occupied.get((broker.member.host, broker.member.port))
    occupied = {address: owner for address, owner in occupied.items() if owner != superseded}
    own_files = [file for file in renamed if replace and file.config().broker.id == broker_id]
    names = [*names, *shared_names(fs, read_configs(paths, cluster.cluster_id)), *shared_names(fs, own_files)]
    template = _with_kafka_listener(template, cluster.brokers)
    file = derive_config(template, directory, broker, founders.values(), occupied, seeds=seeds, rack=rack, names=names)
    claim_ports(used_ports, file)
    return with_files(fs, file, template, lambda: read_authority(fs, directory), now, names)


def occupied_ports(
    fs: FileSystem, directory: str, cluster: DescribeClusterResponse, broker_id: int
) -> dict[tuple[str, int], int]:
    """Return the id of the broker at each address, as far as the cluster and DIR know, except for `broker_id`.

    Only DIR has the ports of a broker that has never started, and those behind an advertised address. The file of a
    broker that was removed, or has moved, does not count.
    """
    registered = _registered_ports(cluster, broker_id)
    configured: dict[tuple[str, int], int] = {}
    for file in read_configs(find_configs(fs, os.path.abspath(directory)), cluster.cluster_id):
        config = file.config()
        member, listen = config.cluster.entry(config.broker.id), config.listen
        is_awaited = member.broker_id != broker_id and member.broker_id in cluster.unregistered
        if is_awaited or registered.get((member.host, member.port)) == member.broker_id:
            host = member.host if listen.host in ANY_ADDRESS else listen.host
            addresses = [(member.host, member.port), (member.host, member.raft_port), (host, listen.port)]
            addresses += [(host, config.kafka.port)] if config.kafka.enabled else []
            configured |= dict.fromkeys(addresses, member.broker_id)
    return configured | registered


def _registered_ports(cluster: DescribeClusterResponse, except_id: int) -> dict[tuple[str, int], int]:
    return {
        (endpoint.host, endpoint.port): info.broker_id
        for info in cluster.brokers
        if info.broker_id != except_id
        for endpoint in info.endpoints.values()
    }


def shared_names(fs: FileSystem, files: Sequence[ConfigFile]) -> list[str]:
    """Return the additional host names that all of these brokers have, as after `cluster init --name`."""
    return sorted(set.intersection(*(file.additional_names(fs) for file in files))) if files else []


def _with_kafka_listener(template: ConfigFile, brokers: Sequence[BrokerDescription]) -> ConfigFile:
    """Enable the listener if every broker has it. The template may be older than the brokers' own files."""
    ports = [info.endpoints[KAFKA].port for info in brokers if KAFKA in info.endpoints]
    if template.config().kafka.enabled or not ports or len(ports) < len(brokers):
        return template
    return ConfigFile(template.path, template.values | {"kafka.enabled": True, "kafka.port": min(ports)})


def _founders_and_seeds(
    template: ConfigFile, cluster: DescribeClusterResponse
) -> tuple[dict[int, Member], list[Member]]:
    """Return the template's founders and the cluster's other voters, with the addresses that they registered."""
    config = template.config()
    founders, seeds = config.cluster.members(), []
    if config.broker.cluster_id != cluster.cluster_id:
        raise UsageError(f"{template.path} does not belong to cluster {cluster.cluster_id}")
    for info in cluster.brokers:
        if (peer := info.endpoints.get("peer")) and (raft := info.endpoints.get("raft")):
            member = Member(info.broker_id, peer.host, peer.port, raft.port)
            if info.broker_id in founders:
                founders[info.broker_id] = member
            elif info.voter:
                seeds.append(member)
    return founders, seeds


def check_path_unused(fs: FileSystem, path: str) -> None:
    """Raise `UsageError` if the path exists."""
    if fs.exists(path):
        raise UsageError(f"{path} already exists and may hold records or keys; move it away first")


def claim_ports(used_ports: dict[tuple[str, int], int], file: ConfigFile) -> None:
    """Add a broker's addresses to `used_ports`, which maps them to broker ids. Raises `UsageError` for a duplicate."""
    config = file.config()
    member = config.cluster.entry(config.broker.id)
    for port in filter(
        None, (config.listen.port, member.port, member.raft_port, config.kafka.enabled and config.kafka.port)
    ):
        if (member.host, port) in used_ports:
            raise UsageError(
                f"{member.host}:{port} is already used by broker {used_ports[member.host, port]}; brokers on the same "
                "host need different ports"
            )
        used_ports[member.host, port] = member.broker_id


def derive_config(
    template: ConfigFile,
    directory: str,
    broker: NewBroker,
    founders: Iterable[Member],
    used_ports: Container[tuple[str, int]],
    *,
    seeds: Iterable[Member] = (),
    rack: str = "",
    names: Sequence[str] = (),
) -> ConfigFile:
    """Return the template's settings with the identity and addresses of `broker`.

    If `broker` needs a Kafka port and has none, it gets the first unused port at or above the template's Kafka port.
    """
    config, member, founders = template.config(), broker.member, sorted(founders)
    if not is_loopback(member.host) and any(is_loopback(founder.host) for founder in founders):
        raise UsageError(f"a broker at {member.host} could not reach the voters, which have loopback addresses")
    check_rack(rack)
    base = {key: value for key, value in template.values.items() if not key.startswith(_NOT_INHERITED)}
    base |= {"broker.data_dir": "data"} | ({"broker.rack": rack} if rack else {})
    if config.kafka.enabled and not broker.kafka_port:
        own_ports = (broker.client_port, member.port, member.raft_port)
        free = (
            port
            for port in itertools.count(config.kafka.port)
            if (member.host, port) not in used_ports and port not in own_ports
        )
        broker = broker._replace(kafka_port=next(free))
    client_tls = bool(config.listen.certificate)
    values = member_settings(base, broker, founders, client_tls=client_tls, seeds=seeds, names=names)
    return ConfigFile(f"{directory}/{member.broker_id}/flyq.toml", values)


def with_files(
    fs: FileSystem,
    file: ConfigFile,
    template: ConfigFile,
    authority: Callable[[], KeyPair],
    now: datetime.datetime,
    names: Sequence[str],
) -> BrokerFiles:
    """Return `file` with the files that its settings name: a newly issued key pair, and copies of the template's."""
    config, extra_files = file.config(), {}
    if config.peer.tls or config.listen.certificate:
        issuer = authority()
        check_authority(fs, issuer, template)
        extra_files = tls_files(config, issuer, now, names)
    copies = read_named_files(fs, template, file.values)
    file = ConfigFile(file.path, {**file.values, **copies.settings})
    return BrokerFiles(file, extra_files | client_authority_file(fs, template), copies)


def client_authority_file(fs: FileSystem, file: ConfigFile) -> dict[str, bytes]:
    """Return a copy of the configuration's `listen.client_authority`, if it has one, for a broker's directory."""
    path = file.config().listen.client_authority
    try:
        return {CLIENT_AUTHORITY_FILE: read_tls_files(fs, [file.resolve(path)])[0]} if path else {}
    except ConfigError as error:
        raise ConfigError(f"{error.message}; restore it, or change listen.client_authority in {file.path}") from None


def write_broker(fs: FileSystem, broker: BrokerFiles, wanted: tuple[int, ...] = ()) -> None:
    """Create a broker's directory atomically. `wanted` are the voters that `cluster grow` was asked for."""
    parent, name = os.path.split(os.path.dirname(broker.file.path))
    staging_dir = f"{parent}/.new-broker-{name}"
    with translate_os_errors(f"writing {parent}/{name}", parent):
        fs.remove_tree(staging_dir)
        fs.make_dirs(f"{staging_dir}/data")
        founders = tuple(sorted(broker.file.config().cluster.members()))
        write_voters(fs, f"{staging_dir}/data", VoterSet(founders, wanted=wanted))
        broker.copies.write(fs, staging_dir)
        write_files(fs, staging_dir, {**broker.extra_files, "flyq.toml": broker.file.encode()})
        fs.rename(staging_dir, f"{parent}/{name}")
        fs.sync_dir(parent)
